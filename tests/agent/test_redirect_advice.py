"""`loader.py check` points out a service check that only gets a redirect to HTTPS.

tests/lab/test_ordinary_packages.py runs the advised command against a real proxy.
"""

import shlex
import tomllib
from pathlib import Path

import pytest

from agent.version.install.units import CHECK_TEXT_PATH
from tests.agent.support.fake_systemd import write_program
from tests.support.http_server import Page, open_web_servers


@pytest.fixture
def run_check(world):
    """Return a function that returns the output of `check`, given the proxy's response."""
    write_program(world.bin_dir / "apache2ctl", "exit 0")
    world.run()
    with open_web_servers() as servers:
        site = servers.site("127.0.0.1")

        def run(location, status=308, check="URL"):
            site.pages["/v2/"] = Page("", status, {"Location": location})
            file = Path(world.paths.root, CHECK_TEXT_PATH.lstrip("/"))
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(check.replace("URL", f"{site.url}/v2/") + "\n")
            result = world.run("check")
            assert (result.code, result.errors) == (0, "")
            return result.journal

        yield run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("check", "location", "advised_url"),
    [
        ("URL", "https://shop.example/v2/", "https://shop.example/v2/"),
        ("URL?a=1&b=2", "https://shop.example:8443", "https://shop.example:8443/v2/?a=1&b=2"),
        ("URL", "https://localhost/v2/", "https://NAME/v2/"),
        ("curl -fsS -m 3 'URL' >/dev/null", "https://127.0.0.1/v2/", "https://NAME/v2/"),
    ],
)
def test_redirect_to_https_gives_warning_with_better_check(run_check, check, location, advised_url):
    warning, setting = run_check(location, check=check).splitlines()
    assert warning.startswith("Warning: ")
    assert ("NAME" in warning) == ("NAME" in advised_url)
    assert shlex.split(tomllib.loads(setting)["check"])[-2:] == ["::127.0.0.1:", advised_url]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("check", "status", "location"),
    [
        ("URL", 200, "https://shop.example/v2/"),
        ("URL", 302, "/"),
        ("URL", 302, "https://shop.example/login"),
        ("URL", 302, "https://shop.example:port/v2/"),
        ("URL", 0, ""),
        ("curl -fsL URL", 308, "https://shop.example/v2/"),
        ("curl -fs URL | grep ok", 308, "https://shop.example/v2/"),
    ],
)
def test_other_checks_and_responses_give_no_warning(run_check, check, status, location):
    assert "Warning" not in run_check(location, status, check)
