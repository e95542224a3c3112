"""Combine loader.conf with the current release into the settings that apply to this node."""

from dataclasses import replace

from agent.config.release import SERVICE_SETTING_NAMES, Release
from agent.config.settings import SHARED_SETTING_FIELDS, AgentSettings, read_agent_settings
from agent.config.timing import (
    derive_timing,
)
from agent.service.records import known_units
from agent.util.files import read_optional_text
from agent.util.json_codec import values_by_key
from agent.util.paths import Paths


def load_effective_settings(paths: Paths, release: "Release | None") -> AgentSettings:
    """The settings of this node. What the newest release says wins. Raises `BadInput`."""
    settings = read_agent_settings(paths.loader_conf)
    if release:  # those of the service come into `loader.conf`, as times do (install.py)
        of_cluster = {*SHARED_SETTING_FIELDS} - {*SERVICE_SETTING_NAMES}
        agreed = values_by_key(release.settings).items()
        settings = replace(settings, **{name: of for name, of in agreed if name in of_cluster})
    period = settings.timing.period_seconds
    look = settings.timing.look_seconds
    pause = settings.timing.pause_seconds
    if "Type=oneshot" in (
        read_optional_text(paths.agent_unit) or ""
    ):  # an old unit kills a run of several looks
        look = period
    # The first node that gets an application needs the others' votes for as long as a service does.
    is_for_service = known_units(paths) or (release and release.application)
    stop = settings.stop_seconds if is_for_service else 0
    return replace(settings, timing=derive_timing(period, look, pause, stop))
