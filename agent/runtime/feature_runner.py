"""Call the hooks of all features, and contain the errors of those outside the safety path."""

import contextlib
from collections.abc import Iterable, Iterator
from typing import Any

from agent.protocol.context import ClusterContext
from agent.rules.effects import CycleResult
from agent.runtime.executor import EffectExecutor
from agent.runtime.feature import Feature, FitnessCheck, NodeFacts
from agent.util.background import BackgroundTasks
from agent.util.containment import TASK_ERRORS, contain
from agent.util.node_warning import NodeWarning


def collect_node_facts(executor: EffectExecutor) -> NodeFacts:
    """Return what features may know about the node at this moment."""
    node = executor.node
    return NodeFacts(
        paths=node.paths,
        settings=node.settings,
        identity=node.identity,
        nodes=node.nodes,
        addresses=node.addresses,
        release=node.release,
        context=node.context,
        role=executor.role,
        has_outdated_files=bool(node.outdated_files),
        peers_with_marker=frozenset(executor.peer_client.peers_with_marker),
    )


def contain_unless_fitness_check(
    feature_class: type[Feature],
) -> contextlib.AbstractContextManager[None]:
    """Return a context that contains a feature's errors, unless the feature must fail closed."""
    if issubclass(feature_class, FitnessCheck):
        return contextlib.nullcontext()
    return contain(feature_class.__name__)


class FeatureRunner:
    """The features of one pass of the main loop. One that cannot start is left out of the pass."""

    def __init__(
        self,
        feature_classes: Iterable[type[Feature]],
        executor: EffectExecutor,
        background: BackgroundTasks,
        run_deadline: float,
    ) -> None:
        self._executor = executor
        self._features: list[Feature] = []
        facts = collect_node_facts(executor)
        for feature_class in feature_classes:
            with contain_unless_fitness_check(feature_class):
                self._features.append(feature_class(facts, background, run_deadline))

    def _iter_features(self) -> Iterator[Feature]:
        """Yield each feature, with a current view of the node."""
        facts = collect_node_facts(self._executor)
        for feature in self._features:
            feature.node = facts
            yield feature

    def before_cycle(self, context: ClusterContext) -> ClusterContext:
        """Return the context of the next election cycle, with the findings of all features."""
        for feature in self._iter_features():
            with contain_unless_fitness_check(type(feature)):
                context = feature.before_cycle(context)
        return context

    def after_cycle(self, result: CycleResult) -> dict[str, Any]:
        """Pass a cycle's result to all features, and return their entries for `status.json`."""
        entries: dict[str, Any] = {}
        for feature in self._iter_features():
            with contain_unless_fitness_check(type(feature)):
                entries.update(feature.after_cycle(result))
        return entries

    def announce_cycle(self, result: CycleResult) -> list[NodeWarning]:
        """Collect the warnings of all features, let the features pass them on, and return them."""
        found: list[NodeWarning] = []
        for feature in self._features:
            with contain(type(feature).__name__):
                found.extend(feature.list_warnings(result))
        found.extend(TASK_ERRORS.list_warnings())
        for feature in self._features:
            with contain(type(feature).__name__):
                feature.announce_cycle(result, found)
        return found

    def finish_run(self) -> bool:
        """Let all features finish, and return whether none objects to confirming an update."""
        verdicts = []
        for feature in self._features:
            with contain(type(feature).__name__):
                verdicts.append(feature.finish_run())
        return all(verdicts)
