"""The update rules and the application feature of a released agent, with the current interface.

As in old_releases.py, names of the released agent are strings, and current names are not.
"""

import functools
import json
from types import SimpleNamespace

from deploy.release.edit import serialize_release
from tests.protocol.support.old_releases import get, get_fields


def namespace(fields):
    """Return an object with these attributes, for a released agent to read."""
    return SimpleNamespace(**fields)


@functools.cache
def make_old_paths(old, root):
    """Return a released agent's paths. They are cached, because the simulator asks very often."""
    return get(old, "Paths")(root)


class ReleasedRules:
    """Decide by a released agent's rule which node updates next. All else is current."""

    def __init__(self, adapter):
        self.adapter = adapter

    def __getattr__(self, name):
        return getattr(self.adapter.current_agent, name)

    def old_paths(self, paths):
        """Return the released agent's paths under the same root."""
        return make_old_paths(self.adapter.old, paths.root)

    def old_release(self, release):
        """Convert a release by way of its published text."""
        adapter = self.adapter
        if release is not adapter.last_release[0]:
            found = release and json.loads(serialize_release(release))
            old = found and adapter.call_old("typed", get(adapter.old, "Release"), found)
            adapter.last_release = release, old
        return adapter.last_release[1]

    def find_update_due_reason(self, context, _markers, *, is_active):
        """Ask the released agent, with the markers that it saw last."""
        adapter = self.adapter
        markers = get(get(adapter.released_result, "seen"), "markers")
        options = {"active": is_active}
        return adapter.call_old("why_next", adapter.old_context(context), markers, **options)

    def find_unfit_reason(self, _outcome):
        """Return nothing: only `patch` would use the answer."""
        return ""

    def advance_patching(self, *_):
        """Do nothing: these clusters have no OS updates."""

    def old_settings(self):
        """Return the settings for its application feature, which reads none in 0.6.0."""

    def ApplicationUpdateFeature(self, machine, _background, until):  # noqa: N802 - It stands in for a class.
        """Return the released agent's application feature."""
        return ReleasedApplications(self, machine, until)


class ReleasedUpdateRules(ReleasedRules):
    """Apply all the update rules of 0.7.0 or later."""

    def old_settings(self):
        return self.adapter.call_old("LoaderConf")

    def current_context(self, old, given):
        """Convert back to a `ClusterContext`. The rules never change the name, keys or timing."""
        fields = get_fields(old)
        context = self.adapter.current_local_status(fields["condition"], given)
        return context._replace(
            order=fields["order"],
            generation=fields["generation"],
            drained=fields["drained"],
            preferred_node=fields["prefer"],
            failback_disabled=fields["keeps_active"],
            failback_cycles=fields["failback_looks"],
        )

    def apply_release_directives(self, release, context, wall_seconds):
        arguments = self.old_release(release), self.adapter.old_context(context), wall_seconds
        return self.current_context(self.adapter.call_old("members_by", *arguments), context)

    def read_patch_progress(self, paths):
        old = self.adapter.call_old("patched_here", self.old_paths(paths))
        fields = {"is_on_trial": False} | get_fields(old)  # 0.7.0 has no trial of updates.
        return self.adapter.current_agent.PatchProgress(
            due_at=fields["since"],
            step=fields["step"],
            detail=fields["detail"],
            is_on_trial=fields["is_on_trial"],
        )

    def apply_patch_progress(self, context, updates, release):
        adapter = self.adapter
        patched = adapter.make_old(
            "Patched",
            {
                "since": updates.due_at,
                "step": updates.step,
                "detail": updates.detail,
                "is_on_trial": updates.is_on_trial,
            },
        )
        arguments = adapter.old_context(context), patched, self.old_release(release)
        return self.current_context(adapter.call_old("with_updates", *arguments), context)

    def find_unfit_reason(self, _outcome):
        return self.adapter.call_old("why_unable", self.adapter.released_result)

    def advance_patching(self, paths, release, _outcome, unfit_reason):
        arguments = self.old_paths(paths), self.old_release(release), self.adapter.released_result
        self.adapter.call_old("patch", *arguments, unfit_reason)


class ReleasedApplications:
    """The application feature of a released agent, for one run."""

    def __init__(self, rules, machine, until):
        self.rules = rules
        self.adapter = rules.adapter
        self.node = machine
        self.old_machine = namespace(
            {
                "paths": rules.old_paths(machine.paths),
                "members": self.adapter.old_context(machine.context),
                "release": rules.old_release(machine.release),
                "settings": rules.old_settings(),
            }
        )
        results = {}
        background = namespace(
            {
                "busy": results,
                "ask": lambda name, task: results.update({name: task(None)}),
                "take": lambda name, _: results.pop(name, None),
            }
        )
        self.feature = self.adapter.call_old("Applications", self.old_machine, background, until)

    def call_old(self, name, *args):
        """Call a method of the feature, with the machine as the simulator has left it."""
        release = self.rules.old_release(self.node.release)
        vars(self.old_machine).update({"release": release, "role": self.node.role})
        return get(self.feature, name)(*args)

    @property
    def state(self):
        """The step that the feature knows. 0.6.0 has none."""
        step = get_fields(get(self.feature, "now")).get("step")
        adapter = self.adapter
        step = (
            adapter.current_step(get_fields(step)) if step else adapter.current_agent.RolloutStep()
        )
        return SimpleNamespace(rollout_step=step)

    def before_cycle(self, context):
        changed = self.call_old("before", self.adapter.old_local_status(context))
        return self.adapter.current_local_status(changed, context)

    def after_cycle(self, _outcome):
        return self.call_old("after", self.adapter.released_result)

    def finish_run(self):
        return self.call_old("end")
