"""Notify operators through a webhook when the active node changes or something is wrong.

messages.py words the messages, and due_messages.py decides when they are due.
This module delivers them.
"""

import contextlib
import logging
import re
import time
from collections.abc import Sequence

import requests

from agent.config.cluster_keys import read_keys
from agent.features.notifications.due_messages import (
    NotificationState,
    create_notification_state,
    is_waiting_to_retry,
    record_delivery,
    record_refusal,
    record_unconfirmed_delivery,
    share_last_notification,
    update_notification_state,
)
from agent.features.notifications.kills import ReportedKills
from agent.features.notifications.webhook import (
    WebhookRefusedError,
    deliver_to_webhook,
    format_webhook_payload,
)
from agent.protocol.context import ClusterContext
from agent.rules.effects import CycleResult
from agent.runtime.feature import Feature
from agent.update.agent_trial import find_build_rejection
from agent.update.release_client import decrypt_with_keys
from agent.util.background import BackgroundWorker
from agent.util.http_types import RequestError
from agent.util.node_warning import NodeWarning
from agent.util.paths import Paths
from agent.util.state_file import StateFile

WEBHOOK_TIMEOUT_SECONDS = 4.0
TIMEOUTS_PER_DELIVERY = 4  # A delivery connects and reads, both with and without a proxy.
WEBHOOK_URL_PATTERN = re.compile(r"https?://\S+")


def prepare_request(encrypted_url: str, paths: Paths, text: str) -> tuple[str, str]:
    """Return the webhook's URL and the request body for a message. Raises `RequestError`."""
    url = decrypt_with_keys(encrypted_url, read_keys(paths), WEBHOOK_URL_PATTERN)
    if not url:
        raise RequestError("the webhook URL cannot be decrypted with the node's cluster key")
    return url, format_webhook_payload(url, text)


def send_notification(
    session: requests.Session, encrypted_url: str, paths: Paths, text: str, timeout_seconds: float
) -> bool:
    """Send a message to the webhook and return True. Raises `RequestError` if not delivered."""
    url, content = prepare_request(encrypted_url, paths, text)
    deliver_to_webhook(session, url, content, timeout_seconds)
    return True


def choose_webhook_timeout(remaining_seconds: float, period_seconds: float) -> float | None:
    """Return an HTTP timeout that lets a delivery end in time, or None if it is too late to start.

    The agent works in periods of `period_seconds` and may exit after each, so a delivery has to end
    within the `remaining_seconds` of the current one.
    """
    min_remaining_seconds = min(WEBHOOK_TIMEOUT_SECONDS, period_seconds / 4)
    if remaining_seconds < min_remaining_seconds:
        return None
    return min(WEBHOOK_TIMEOUT_SECONDS, remaining_seconds / TIMEOUTS_PER_DELIVERY)


class NotificationFeature(Feature):
    """Sends webhook notifications from a background thread, so that no cycle waits for them."""

    def start_run(self) -> None:
        """Load the saved notification state, and send any messages that are still undelivered."""
        self.saved_kills = StateFile(self.paths.reported_kills, ReportedKills())
        after_boot = create_notification_state()._replace(reported_kills=self.saved_kills.value)
        self.saved = StateFile(self.paths.notification_state, after_boot)
        self.sender: BackgroundWorker[bool] = self.create_worker()
        # This is the state whose pending messages are being delivered.
        self.in_flight: NotificationState | None = None
        self.has_failed_in_this_period = False
        self.send_pending()
        self.rehearse_delivery()

    @property
    def state(self) -> NotificationState:
        """Return which notifications were sent, and which are pending."""
        return self.saved.value

    def rehearse_delivery(self) -> None:
        """Prepare a message without sending it, so that an agent that cannot fails its trial."""
        release = self.node.release
        if release and release.encrypted_webhook_url and self.node.context.software.on_trial:
            encrypted_url = release.encrypted_webhook_url
            self.create_worker().submit(
                lambda _: prepare_request(encrypted_url, self.paths, "test")
            )

    def before_cycle(self, context: ClusterContext) -> ClusterContext:
        """Add the webhook's last notification to this node's heartbeat."""
        if not (self.node.release and self.node.release.encrypted_webhook_url):
            return context
        self.collect_delivery_result(timeout_seconds=0)
        return share_last_notification(context, self.state)

    def announce_cycle(self, result: CycleResult, warnings: Sequence[NodeWarning]) -> None:
        """Start sending the notifications that are due."""
        release = self.node.release
        if release and release.encrypted_webhook_url:
            self.collect_delivery_result(timeout_seconds=0)
            self.reset_if_webhook_changed(release.encrypted_webhook_url)
            rollback_reason = find_build_rejection(self.paths, release.build)
            self.saved.save(
                update_notification_state(
                    self.state, result, time.time(), warnings, rollback_reason
                )
            )
            self.persist_reported_kills()
            self.send_pending()

    def persist_reported_kills(self) -> None:
        """Save the reported kills on disk, because their warning outlasts a reboot."""
        if self.state.reported_kills != self.saved_kills.value:
            with contextlib.suppress(OSError):  # At worst, a reboot repeats one message.
                self.saved_kills.commit(self.state.reported_kills)

    def finish_run(self) -> bool:
        """Wait for a delivery in progress, because the agent may be about to exit.

        The result is always True: a failed delivery is no reason to roll back an agent update.
        """
        remaining_seconds = self.run_deadline - time.monotonic()
        min_wait_seconds = self.settings.timing.optional_wait_seconds
        self.collect_delivery_result(max(min_wait_seconds, remaining_seconds))
        return True

    def reset_if_webhook_changed(self, encrypted_url: str) -> None:
        """Forget what was sent if the webhook is new, so that it gets a first message."""
        fresh = create_notification_state(encrypted_url)
        if self.state.availability.last_sent.webhook_id == fresh.availability.last_sent.webhook_id:
            return
        if self.in_flight:
            # Let the delivery to the old webhook end, or it would be credited to the new one.
            return
        if encrypted_url == self.state.encrypted_webhook_url:
            # The webhook is the same, but an agent up to 0.10.0 has saved the state.
            fresh = self.state._replace(availability=fresh.availability)
        self.saved.save(fresh._replace(reported_kills=self.state.reported_kills))

    def is_delivery_due(self) -> bool:
        """Return whether messages are pending, and no earlier delivery or failure holds them up."""
        if not self.state.pending_messages or self.in_flight or self.has_failed_in_this_period:
            return False
        return not is_waiting_to_retry(self.state, time.time())

    def send_pending(self) -> None:
        """Start delivering the pending messages to the webhook as one text, if they are due."""
        release = self.node.release
        if not (release and release.encrypted_webhook_url and self.is_delivery_due()):
            return
        remaining_seconds = self.run_deadline - time.monotonic()
        timeout = choose_webhook_timeout(remaining_seconds, self.settings.timing.period_seconds)
        if timeout is None:
            return  # Too little time is left. The messages stay pending and are sent later.
        messages = self.state.pending_messages
        text = f"{release.cluster}: {' '.join(messages.values())}"
        encrypted_url = release.encrypted_webhook_url
        self.in_flight = self.state
        self.sender.submit(
            lambda session: send_notification(session, encrypted_url, self.paths, text, timeout)
        )

    def collect_delivery_result(self, timeout_seconds: float) -> None:
        """Record the success or failure of a delivery, if it finishes within the timeout."""
        result = self.sender.result(timeout_seconds)
        if result is None or self.in_flight is None:
            return
        if isinstance(result, RequestError):
            self.has_failed_in_this_period = True
            if isinstance(result, WebhookRefusedError):
                self.saved.save(record_refusal(self.state))
            else:
                period_seconds = self.settings.timing.period_seconds
                self.saved.save(
                    record_unconfirmed_delivery(self.state, period_seconds, time.time())
                )
            logging.warning("Could not send a notification to the webhook: %s", result)
        else:
            self.saved.save(record_delivery(self.state, self.in_flight, time.time()))
            self.persist_reported_kills()
            logging.info("Sent a notification to the webhook")
        self.in_flight = None
