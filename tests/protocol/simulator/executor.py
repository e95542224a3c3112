"""Execute the agent's effects on a simulated node, as `EffectExecutor` does on a real one."""

import functools

from tests.protocol.simulator.systemd import InstantStatus, SystemdQueries

PROMPT_START_SECONDS = 0.2  # A quicker start ends before the agent's next poll.


class Executor(SystemdQueries):
    """Implements each effect as a generator that yields the seconds to wait.

    `Network._do_poll` yields None instead, and is resumed when the responses have arrived.
    """

    def _do_fail(self, process, kind):
        # A failed demotion still ends the lease, and reports whether the probe is gone.
        if kind == "Demote":
            process.node.lease_until = 0.0
            gone = not process.node.probe
            yield self._draw_write_seconds()
            return gone
        yield self._draw_write_seconds()
        raise OSError(f"{kind} fails")

    def _draw_write_seconds(self):
        return 0.0002 + 0.0018 * self.random.random()

    def _do_report(self, process, cycle_result):
        """Take the time to write status.json, and end the excuse for an overlap after a pause."""
        node = process.node
        process.cycle_result = cycle_result
        # On a node, these errors would only be warnings. No simulated fault may cause one.
        assert not self.agent.TASK_ERRORS.current, self.agent.TASK_ERRORS.current
        # Without a quorum, the node cannot learn what it has missed.
        node.cycles_since_pause += cycle_result.view.had_quorum
        # One complete cycle has passed since the pause.
        if node.cycles_since_pause == 2 and self.now < node.excused_until:
            node.excused_until = self.now
            stopped = self.now + self.conditions.stop_seconds
            node.service_excused_until = min(node.service_excused_until, stopped)
            self.check_single_active(node)
        yield 2 * self._draw_write_seconds()

    def _do_sleep(self, process, effect):
        process.watchdog_pinged_at = self.now
        yield process.node.real_delay(effect.seconds)

    def _do_save(self, process, effect):
        yield 2 * self._draw_write_seconds()
        process.node.highest_voted_term = effect.state.highest_voted_term
        process.node.state = effect.state

    def _do_advertise(self, process, effect):
        delay = 0.0
        for peer in self.contexts[process.node.name].peers:
            marker = effect.markers.get(peer)
            delay += self._draw_write_seconds()
            self._after(process, delay, functools.partial(self._write, process, peer, marker))
        yield delay + self._draw_write_seconds()

    def _write(self, process, peer, marker):
        node = process.node
        if marker is None:
            node.markers.pop(peer, None)
            return
        marker, extra_fields = marker
        if self.conditions.pages:
            page = self.agents[node.name].format_marker(
                self.contexts[node.name], marker, extra_fields
            )
            marker = page.encode()
        node.markers[peer] = marker
        if self.conditions.replayed_share:
            self.marker_history.setdefault((node.name, peer), []).append(marker)

    def _do_demote(self, process, effect):
        node = process.node
        self._check_job_not_interrupted(node, effect.reason)
        node.planned_stop_seconds = effect.planned_stop_seconds or node.planned_stop_seconds
        self._invalidate_status(process)
        yield self._draw_write_seconds()
        self._record_loss(node)
        node.probe = node.staged = False
        node.lease_until = 0.0
        # This also revokes the start permission of a manually stopped service.
        self._stop_service(node)
        if node.service == "stopped":
            node.fence_id += 1
        yield self._draw_write_seconds()
        return True

    def _do_renew_lease(self, process, effect):
        node = process.node
        yield self.random.uniform(0.002, 0.03)
        if not self._renew(node, effect.fence_at):
            yield 0.0
            return False
        yield self._draw_write_seconds()
        if node.probe and node.wall_clock(self.now) >= node.lease_until > 0:
            self.refusals.append((self.now, node.name))
            node.lease_until = 0.0
        node.lease_until = float(int(effect.probe_expires_at))
        node.staged = effect.create_probe or not node.probe
        is_staged = node.probe or node.staged
        yield self._draw_write_seconds()
        if not effect.create_probe:
            return is_staged
        if node.raw_clock(self.now) >= effect.fence_at:
            yield 0.0
            return False
        yield self._draw_write_seconds()
        if not node.staged:
            raise OSError("the fence came first: there is no staged probe")
        node.staged = False
        node.probe = True
        self.check_single_active(node)
        self._check_term(node)
        yield self._draw_write_seconds()
        return True

    def _do_retry(self, process, effect):
        node = process.node
        (units,) = effect
        yield self._draw_write_seconds()
        # The controller retries once per run.
        if node.may_start and not getattr(process.service, "retried_units", ()):
            process.service.retried_units = units
            node.service_starts.clear()
            for unit in units:
                self.start_unit(node.name, unit)
        yield self._draw_write_seconds()

    def _do_pause_triggers(self, process, _):
        process.node.job_timer_paused = True
        yield self._draw_write_seconds()

    def _do_resume_triggers(self, process, _):
        process.node.job_timer_paused = False
        yield self._draw_write_seconds()

    def _do_extend(self, process, effect):
        yield self._draw_write_seconds()
        if process.node.service == "stopping":
            self._renew(process.node, effect.fence_at)
        yield self._draw_write_seconds()

    def _do_start(self, process, effect):
        node = process.node
        assert effect.term == node.state.term
        self._invalidate_status(process, to_start=effect.term)
        yield self._draw_write_seconds()
        node.may_start = True
        node.job_timer_paused = False
        node.job_fired_at = node.planned_stop_seconds = None
        self.reset_failed_job(node.name)
        node.target_started_at = self.now
        seconds = 2 * self._draw_query_seconds(node)  # The commands take as long as two queries.
        if seconds > PROMPT_START_SECONDS and not isinstance(process.service, InstantStatus):
            self._start_in_background(process, seconds)
            return
        yield min(seconds, self.agent.SYSTEMD_COMMAND_TIMEOUT_SECONDS)
        process.service.pending_start_term = 0
        if node.raw_clock(self.now) >= effect.fence_at:
            raise OSError("too late to start")
        yield self._draw_write_seconds()
        if node.may_start:  # Otherwise the fence has already revoked the permission.
            self._start_target(node)
        yield self._draw_write_seconds()

    def _start_in_background(self, process, seconds):
        """Let the start reach systemd later, whatever has become of the lease and of the agent."""
        node = process.node
        node.sends_start_in_lifetime = node.lifetime_id
        process.service.pending_start_term = 0

        def deliver():
            node.sends_start_in_lifetime = None
            if node.may_start:
                self._start_target(node)

        self.at(self.now + min(seconds, self.agent.START_COMMAND_TIMEOUT_SECONDS), deliver, node)
