"""Run the features that report jobs in a simulated cluster, each node with files of its own."""

import json
from functools import partial
from types import SimpleNamespace
from unittest import mock

from tests.support.job_journal import format_journal

FEATURE_NAMES = ("MissedJobsFeature", "FailedJobsFeature")  # Agents up to 0.16.0 lack the second.


class JournalWorker:
    """Replaces a `BackgroundWorker`, and runs each task at once with a simulated node's journal."""

    is_pending = False

    def __init__(self, agent, node, _task_name):
        self.agent = agent
        self.node = node

    def submit(self, task):
        run = self.node.last_job_run
        journal = format_journal(("failed" if run.is_failed else "good", run.ended_at))
        with mock.patch.object(self.agent, "run_program", return_value=journal):
            task(None)

    def result(self, _):
        return None


class JobReports:
    """Gives each cycle's result to the features of the node's agent, and keeps their warnings."""

    def __init__(self, simulation, directory):
        self.simulation = simulation
        self.paths = {name: simulation.agent.Paths(directory / name) for name in simulation.order}
        for paths in self.paths.values():
            for path in (paths.schedule_state, paths.history, paths.history_page):
                path.parent.mkdir(parents=True, exist_ok=True)
        self.features = {}  # By process, so that a new one has to read the files.
        self.warnings = {}  # By node.
        self.next_handler = simulation._handlers[simulation.agent.CycleResult]
        simulation._handlers[simulation.agent.CycleResult] = self.run_features
        self.build_context = simulation._build_context
        simulation._build_context = self.build_context_with_features

    def get_features(self, node):
        if node.run not in self.features:
            agent = self.simulation.agents[node.name]
            facts = SimpleNamespace(paths=self.paths[node.name], settings=None)
            classes = [getattr(agent, name) for name in FEATURE_NAMES if hasattr(agent, name)]
            background = SimpleNamespace(create_worker=partial(JournalWorker, agent, node))
            self.features[node.run] = [each(facts, background, 0) for each in classes]
        return self.features[node.run]

    def build_context_with_features(self, node):
        context = self.build_context(node)
        for feature in self.get_features(node):
            context = feature.before_cycle(context)
        return context

    def run_features(self, process, result):
        features = self.get_features(process.node)
        for feature in features:
            feature.after_cycle(result)
        warnings = list(result.view.observation.service.warnings)
        for feature in features:
            warnings += feature.list_warnings(result)
        self.warnings[process.node.name] = warnings
        return self.next_handler(process, result)

    def list_warnings(self):
        """Return the node and the code of each warning of the nodes that are on."""
        return [
            (name, warning.code)
            for name, warnings in sorted(self.warnings.items())
            for warning in warnings
            if self.simulation.nodes[name].up
        ]

    def list_history(self):
        """Return the node and the reason code of each line in the nodes' histories."""
        return [
            (name, json.loads(line)["codes"]["reason"]["code"])
            for name, paths in self.paths.items()
            if paths.history.exists()
            for line in paths.history.read_text().splitlines()
        ]
