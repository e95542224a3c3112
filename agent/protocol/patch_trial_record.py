"""Define what a node remembers about the trial of operating system updates on its peers."""

from typing import Annotated, NamedTuple

from agent.util.string_enum import StringEnum


class PeerCondition(StringEnum):
    """How an active peer serves, according to its heartbeat."""

    STARTING_OR_STOPPING = "changing"
    HEALTHY = "healthy"
    STOPPED = "stopped"  # An operator has stopped its service.
    IMPAIRED = "impaired"  # It has an outage or a failing check, or it wants to hand over.


class ActivePeer(NamedTuple):
    """The active peer, and since when it has been in its condition."""

    name: Annotated[str, "node"]
    term: Annotated[int | None, "term"]
    condition: Annotated[PeerCondition, "condition"]
    since: Annotated[float, "since_seconds"]  # This is on the observer's raw monotonic clock.
    patch_level: Annotated[int, "patched"]
    restart_count: Annotated[int | None, "restarts"]
    has_lasted_trial_period: Annotated[bool, "lasted"] = False

    @property
    def has_passed_trial(self) -> bool:
        """Whether the peer has shown that the service works with the packages that it has."""
        return self.has_lasted_trial_period and self.condition == PeerCondition.HEALTHY


class PatchTrialFailure(NamedTuple):
    """A failure of the service on an updated peer, seen by the last node with the old packages."""

    due_at: Annotated[int, "round"]  # The round of updates that the failure has stopped.
    cause: Annotated[str, "cause"]
    updated_nodes: Annotated[tuple[str, ...], "nodes"]
    changed_packages: Annotated[tuple[str, ...], "packages"] = ()  # Only those of the service.
    # The updates that are the likely cause, each as "NAME VERSION". They are never published.
    suspects: Annotated[tuple[str, ...], "suspects"] = ()


class PatchTrial(NamedTuple):
    """The content of `patch_trial.json`. The first three fields are about one round."""

    due_at: Annotated[int, "round"] = 0
    # The updated peers that have been without a fault, so that a later fault is known to be new.
    peers_on_trial: Annotated[tuple[str, ...], "fit"] = ()
    role_losses: Annotated[int, "lost_terms"] = 0  # How often an updated peer has lost the role.
    failure: Annotated[PatchTrialFailure | None, "failure"] = None
    # A round that was requested during an outage, if this node's last time as active ended it.
    ended_outage_at: Annotated[int, "ended_outage"] = 0
