"""Test where `user-data`, `publish --to` and `join` find the cluster, its nodes and its keys."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from deploy import CommandError
from deploy.lab import BOOTSTRAP_URL
from deploy.operations.change.apply_release import ClusterSession, publish_change
from deploy.release.edit import deserialize_release, drain_node, set_node_order
from deploy.release.signing import read_public_key
from deploy.release.site_releases import load_cached_release
from deploy.state_dir import get_state_dir
from deploy.util.checkout import CHECKOUT_DIR, DEFAULT_NODES_FILE
from tests.support.messages import assert_names
from tests.support.rotation import rotate_with_released_command
from tests.support.routes import make_nodes, parse_first_boot_files
from tests.support.ssh_keys import make_ssh_key

pytestmark = [pytest.mark.slow, pytest.mark.rotating]

NODES = make_nodes({"db-a": "127.40.0.11", "db-b": "127.40.0.12", "db-c": "127.40.0.13"})
MOVED = make_nodes({"db-a": "127.40.0.11", "db-b": "127.40.0.12", "db-c": "127.40.0.23"})
ALL_MOVED = make_nodes({"db-a": "127.41.0.11", "db-b": "127.41.0.12", "db-c": "127.41.0.13"})
WEB_SITE = "http://127.40.0.80:8080"
NAME_LINE = 'name = "ledger"\n'
SETTINGS = f'{NAME_LINE}cluster_port = 8011\nweb_site = "{WEB_SITE}"\n'
CHANGE_WITHOUT_KEY = "pause_seconds = 9\nsetup = []\n"  # A service would need the cluster key.
JOIN = "join nodes_info.json --load-balancer 127.40.0.9"
UP_TO_DATE = "Nothing to change"


@pytest.fixture(autouse=True)
def project(home, tmp_path, monkeypatch):  # noqa: ARG001 - the SSH key
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    Path("cluster.toml").write_text(SETTINGS)
    Path("nodes_info.json").write_text(json.dumps(NODES))
    Path("setup.sh").write_text("#!/bin/sh\n")


@pytest.fixture
def run(run_cli):
    """Return a function that runs a command line, expects success, and returns all output."""

    def run_line(line):
        code, out, err = run_cli(*line.split())
        assert code == 0, err
        return out + err

    return run_line


@pytest.fixture
def boot(run_cli):
    """Return a function that runs `user-data`, and returns the node's configuration files."""

    def read_files(options=""):
        code, out, err = run_cli("user-data", "db-a", *options.split())
        assert code == 0, err
        return parse_first_boot_files(out)

    return read_files


def read_release(site="www"):
    return deserialize_release(Path(site, "bootstrap/release.json").read_bytes(), "the site")


@pytest.mark.parametrize("command", ["user-data node1", "publish --to www"])
def test_sample_nodes_are_refused_beside_own_web_site(expect_error, command):
    Path("nodes_info.json").unlink()
    assert_names(expect_error(*command.split()), WEB_SITE, "nodes_info.json", "--nodes-info")
    assert not Path("www").exists()


def test_url_of_lab_is_refused_beside_own_nodes(expect_error, boot):
    Path("cluster.toml").write_text(NAME_LINE)
    assert_names(expect_error("user-data", "db-a"), "web_site", "--bootstrap-url")
    assert BOOTSTRAP_URL in boot(f"--bootstrap-url {BOOTSTRAP_URL}")["loader.conf"]


def test_sample_nodes_are_published_beside_settings_file_only_on_request(run, expect_error):
    Path("cluster.toml").write_text(NAME_LINE)
    Path("nodes_info.json").unlink()
    option = f"--nodes-info {DEFAULT_NODES_FILE}"
    assert_names(expect_error("publish", "--to", "www"), "nodes_info.json", option)
    assert not Path("www/bootstrap/release.json").exists()
    run(f"publish --to www {option}")


def test_first_release_has_nodes_and_signing_key_of_user_data(run, expect_error, boot, tmp_path):
    key = make_ssh_key(tmp_path / "other", "other")
    Path("moved.json").write_text(json.dumps(MOVED))
    boot(f"--nodes-info moved.json --key {key}")
    assert_names(expect_error("publish", "--to", "www"), "--nodes-info nodes_info.json", "away")
    Path("nodes_info.json").rename("outdated.json")
    run("publish --to www")
    assert read_release().nodes == MOVED
    assert read_public_key(key) in read_release().allowed_signers


def test_unnamed_nodes_file_never_replaces_published_addresses(run, expect_error, boot):
    run("publish --to www")
    Path("nodes_info.json").write_text(json.dumps(MOVED))
    assert_names(expect_error("publish", "--to", "www"), "--nodes-info nodes_info.json")
    assert read_release().nodes == json.loads(boot()["nodes_info.json"]) == NODES
    run("publish --to www --nodes-info nodes_info.json")
    assert read_release().nodes == json.loads(boot()["nodes_info.json"]) == MOVED
    assert UP_TO_DATE in run("publish --to www")


def test_user_data_needs_only_name_of_known_cluster(run, boot):
    run("join nodes_info.json --load-balancer 127.40.0.9")
    expected = parse_first_boot_files((get_state_dir("ledger").path / "join/db-a.sh").read_text())
    for name in ("cluster.toml", "nodes_info.json"):
        Path(name).unlink()
    assert boot("--name ledger") == expected


def test_only_known_cluster_is_not_chosen_without_its_name(run):
    run("join nodes_info.json --load-balancer 127.40.0.9")
    state = get_state_dir("ledger")
    before = (state.path / "release.json").read_bytes()
    Path("cluster.toml").write_text(SETTINGS.replace(NAME_LINE, ""))
    assert state.read_key() not in run("user-data db-a")
    run("publish --to www")
    assert read_release().cluster != "ledger"
    assert (state.path / "release.json").read_bytes() == before


@pytest.mark.parametrize("name_line", [NAME_LINE, ""])
def test_cluster_name_selects_state_directory_of_user_data(run, boot, name_line):
    Path("cluster.toml").write_text(SETTINGS.replace(NAME_LINE, name_line) + 'setup = "setup.sh"')
    boot("--name ledger")
    run("publish --to www --cluster ledger")
    assert read_release().cluster == "ledger"
    assert read_release().application
    assert not Path("ledger").exists()


def test_secrets_before_user_data_name_the_missing_step(expect_error):
    Path("password").write_text("secret\n")
    Path("cluster.toml").write_text(f'{SETTINGS}setup = "setup.sh"\nsecrets = "password"')
    assert_names(expect_error("publish", "--to", "www"), "`user-data`")


def test_service_is_never_left_out_for_lack_of_a_key(run, expect_error, boot):
    run("publish --to www")
    Path("cluster.toml").write_text(f'{SETTINGS}pause_seconds = 9\nsetup = "setup.sh"')
    assert_names(expect_error("publish", "--to", "www"), "`user-data`")
    assert read_release().generation == 1
    boot()
    run("publish --to www")
    assert read_release().application


def test_azure_setting_is_left_to_the_owner_of_the_vms(run):
    run(JOIN)
    Path("cluster.toml").write_text(f'{SETTINGS}ports = ["5432"]')
    output = run("publish --no-wait")
    assert_names(output, "warning", "ports = 5432", "own tools")
    assert "azure up" not in output


def test_new_addresses_keep_the_order_of_preference(run):
    run(JOIN)
    state = get_state_dir("ledger")
    order = ("db-c", "db-a", "db-b")
    change(state, lambda release: set_node_order(release, order))
    Path("nodes_info.json").write_text(json.dumps(MOVED))
    for command in ("publish --no-wait --nodes-info nodes_info.json", JOIN):
        assert_names(run(command), "order db-a db-b db-c")
        assert read_release(state.site_dir).nodes == MOVED
        assert tuple(read_release(state.site_dir).nodes) == order


def test_real_cluster_named_lab_is_found_by_its_name(run, boot):
    Path("cluster.toml").write_text(SETTINGS.replace("ledger", "lab"))
    boot()
    run("publish --to www --cluster lab")
    assert load_cached_release(get_state_dir("lab").path)
    assert not Path("lab").exists()


def test_file_of_another_cluster_is_not_applied(run, expect_error):
    run("publish --to www")
    Path("cluster.toml").write_text('name = "shop"\npause_seconds = 9')
    error = expect_error("publish", "--to", "www", "--config", "cluster.toml")
    assert_names(error, "shop", "ledger")
    assert_names(expect_error("publish", "--to", "www"), "cluster.toml", "ledger")
    assert read_release().generation == 1
    assert not get_state_dir("shop").path.exists()


def test_publishing_from_wrong_directory_is_pointed_out_and_can_be_undone(
    run, expect_error, monkeypatch
):
    Path("elsewhere").mkdir()
    with monkeypatch.context() as patch:
        patch.chdir("elsewhere")
        assert_names(run("publish --to ../www"), "warning", "nodes_info.json")
    assert_names(expect_error("publish", "--to", "www"), "www/bootstrap")
    shutil.rmtree("www/bootstrap")
    run("publish --to www")
    assert list(read_release().nodes) == list(NODES)


def test_change_of_release_directory_is_announced_with_the_way_back(run):
    run("publish --to www")
    www = Path("www").absolute()
    assert_names(run("publish --to export --cluster ledger"), str(www), "copy")
    shutil.copytree("export", "www", dirs_exist_ok=True)
    run(f"publish --to {www} --cluster ledger")
    assert get_state_dir("ledger").site_dir == www


def test_node_of_another_site_with_same_cluster_name_gets_no_foreign_id(run, boot):
    Path("others.json").write_text(json.dumps(ALL_MOVED))
    Path("moved.json").write_text(json.dumps(MOVED))
    run("publish --to staging")
    assert "cluster=" not in boot("--nodes-info others.json")["allowed_signers"]
    assert "cluster=" not in boot("--nodes-info moved.json")["allowed_signers"]


def test_node_gets_cluster_id_if_url_or_key_directory_identifies_the_cluster(run, boot):
    run(JOIN)
    state = get_state_dir("ledger")
    signers = read_release(state.site_dir).allowed_signers
    assert boot(f"--bootstrap-url {WEB_SITE}/bootstrap")["allowed_signers"] == signers
    other_url = f"--bootstrap-url {WEB_SITE}/production/bootstrap"
    assert "cluster=" not in boot(other_url)["allowed_signers"]
    shutil.copytree(state.path, "vault")
    assert boot(f"{other_url} --cluster-key vault/cluster.key")["allowed_signers"] == signers


def test_node_gets_cluster_id_only_beside_web_site_of_first_nodes(run, boot):
    boot()
    run("publish --to www")
    assert boot()["allowed_signers"] == read_release().allowed_signers
    Path("cluster.toml").write_text(SETTINGS.replace(WEB_SITE, f"{WEB_SITE}/production"))
    assert "cluster=" not in boot()["allowed_signers"]


def test_node_trusts_unlisted_key_only_if_option_names_it(run, boot, home):
    run(f"publish --to www --key {make_ssh_key(Path('pipeline').absolute(), 'pipeline')}")
    key = home / ".ssh/id_ed25519"
    options = "--nodes-info nodes_info.json"
    assert read_public_key(key) not in boot(options)["allowed_signers"]
    assert read_public_key(key) in boot(f"{options} --key {key}")["allowed_signers"]


def test_unlisted_key_of_the_settings_is_not_left_out_silently(run):
    run("publish --to staging")
    key = make_ssh_key(Path("production").absolute(), "production")
    Path("cluster.toml").write_text(f'{SETTINGS}signing_key = "{key}"\n')
    assert_names(run("user-data db-a --nodes-info nodes_info.json"), f"--key {key}")


def test_nodes_that_have_all_moved_trust_the_key_of_their_cluster(run, boot):
    Path("others.json").write_text(json.dumps(ALL_MOVED))
    key = make_ssh_key(Path("pipeline").absolute(), "pipeline")
    run(f"publish --to www --key {key}")
    assert read_public_key(key).split()[1] in boot("--nodes-info others.json")["allowed_signers"]


def test_nodes_that_have_all_moved_need_no_signing_key_on_this_computer(run, boot):
    Path("others.json").write_text(json.dumps(ALL_MOVED))
    key = make_ssh_key(Path("pipeline").absolute(), "pipeline")
    run(f"publish --to www --key {key}")
    Path("cluster.toml").write_text(f'{SETTINGS}signing_key = "~/.ssh/on_the_laptop"\n')
    assert_names(run("user-data db-a --nodes-info others.json"), "warning", "on_the_laptop")
    assert read_public_key(key).split()[1] in boot("--nodes-info others.json")["allowed_signers"]


def test_warning_about_new_cluster_has_remedy_for_nodes_that_have_all_moved(run, boot):
    Path("others.json").write_text(json.dumps(ALL_MOVED))
    key = make_ssh_key(Path("pipeline").absolute(), "pipeline")
    stale_key = make_ssh_key(Path("stale").absolute(), "stale")
    boot(f"--key {key}")
    run("publish --to www")
    Path("cluster.toml").write_text(f'{SETTINGS}signing_key = "{stale_key}"\n')
    output = run("user-data db-a --nodes-info others.json")
    options = f"--nodes-info others.json --cluster {get_state_dir('ledger').path}"
    assert_names(output, "warning", "publish --to", options)
    run(f"publish --to www {options}")
    files = boot("--nodes-info others.json")
    assert read_public_key(key).split()[1] in files["allowed_signers"]
    signers_without_id = re.sub(r" cluster=\S+", "", read_release().allowed_signers)
    assert files["allowed_signers"] == signers_without_id


def test_second_cluster_with_mistyped_key_is_refused(run, expect_error):
    Path("others.json").write_text(json.dumps(ALL_MOVED))
    run("publish --to staging")
    error = expect_error("user-data", "db-a", "--nodes-info", "others.json", "--key", "prodction")
    assert_names(error, "prodction", "--key")


@pytest.mark.parametrize("last_name", ["db-c", "db-z"])
def test_second_cluster_with_same_settings_file_gets_its_own_nodes_and_key(run, boot, last_name):
    others = {"db-a": "127.41.0.11", "db-b": "127.41.0.12", last_name: "127.41.0.13"}
    Path("others.json").write_text(json.dumps(make_nodes(others)))
    key = make_ssh_key(Path("production").absolute(), "production")
    run("publish --to staging")
    state = get_state_dir("ledger")
    staging_key = state.read_signing_key_path()
    files = boot(f"--nodes-info others.json --key {key}")
    assert list(json.loads(files["nodes_info.json"])) == list(others)
    assert read_public_key(key).split()[1] in files["allowed_signers"]
    assert state.read_signing_key_path() == staging_key
    assert list(json.loads(boot()["nodes_info.json"])) == list(NODES)


def test_second_cluster_gets_signing_key_from_settings_file(run, boot):
    Path("others.json").write_text(json.dumps(ALL_MOVED))
    key = make_ssh_key(Path("production").absolute(), "production")
    run("publish --to staging")
    Path("cluster.toml").write_text(f'{SETTINGS}signing_key = "{key}"\n')
    assert read_public_key(key).split()[1] in boot("--nodes-info others.json")["allowed_signers"]


def test_pipeline_without_writable_home_can_publish(run, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", "/proc/none")
    assert_names(run("publish --to www"), "warning", "/proc/none", "--cluster")
    assert list(read_release().nodes) == list(NODES)


def test_new_directory_that_is_not_the_name_of_the_cluster_is_created_here(run):
    run("publish --to www --cluster records")
    assert load_cached_release(Path("records")) == read_release()


def test_empty_directory_does_not_take_over_known_cluster_unasked(run, expect_error):
    run("publish --to www")
    state = get_state_dir("ledger")
    assert_names(expect_error("publish", "--to", "typo"), f"--cluster {state.path}")
    assert state.site_dir == Path("www").absolute()
    run(f"publish --to new --cluster {state.path}")
    assert (read_release("new").generation, state.site_dir) == (2, Path("new").absolute())


def test_two_sites_with_one_cluster_name_stay_separate(run):
    """Version 0.12.1 kept no records of `publish --to`, so this was possible."""
    run("publish --to staging")
    shutil.rmtree(get_state_dir("ledger").path)
    run("publish --to www")
    Path("cluster.toml").write_text(SETTINGS + "pause_seconds = 9")
    run("publish --to staging")
    assert read_release("staging").settings.pause_seconds == 9
    assert UP_TO_DATE not in run("publish --to www")
    assert get_state_dir("ledger").site_dir == Path("www").absolute()


def test_commands_before_recover_name_the_missing_step(run, expect_error):
    run("publish --to www")
    for options in ([], ["--cluster", "ledger"]):
        assert_names(expect_error("status", *options), "--load-balancer")


def test_removing_state_keeps_directory_of_web_server(run):
    run("publish --to www")
    get_state_dir("ledger").remove()
    assert read_release().generation == 1


@pytest.mark.parametrize("has_joined_before", [False, True])
def test_signing_key_of_config_file_is_used_unless_cluster_trusts_another(
    run, run_cli, home, tmp_path, has_joined_before
):
    join = "join nodes_info.json --load-balancer 127.40.0.9"
    configured_key = make_ssh_key(tmp_path / "other", "other")
    Path("other.toml").write_text(f'{SETTINGS}signing_key = "{configured_key}"')
    state = get_state_dir("ledger")
    if has_joined_before:
        run(join)
        state.local_paths_file.unlink()  # Version 0.12.1 did not write this file.
    run(f"{join} --config other.toml")
    trusted_key = home / ".ssh/id_ed25519" if has_joined_before else configured_key
    files = parse_first_boot_files((state.path / "join/db-a.sh").read_text())
    assert files["allowed_signers"].count("\n") == 1
    assert read_public_key(trusted_key) in files["allowed_signers"]
    run_cli("drain", "db-c", "--cluster", "ledger")  # No node is there to confirm it.
    assert read_release(state.site_dir).drained == ["db-c"]


# ---- Trials and mistakes


@pytest.mark.parametrize("command", ["user-data db-a", JOIN])
def test_names_left_by_trial_are_refused_with_remedy(run, expect_error, command):
    Path("cluster.toml").write_text(NAME_LINE)
    Path("nodes_info.json").rename("later.json")
    run(f"publish --to out --nodes-info {DEFAULT_NODES_FILE}")
    Path("cluster.toml").write_text(SETTINGS)
    Path("later.json").rename("nodes_info.json")
    state = get_state_dir("ledger").path
    assert_names(expect_error(*command.split()), "db-a", str(state), "trial")
    state.rename("trial")
    assert "127.40.0.11" in run(command)


def test_unknown_node_is_not_blamed_on_unused_file(run, expect_error):
    run("publish --to www")
    error = expect_error("user-data", "vm-a")
    assert_names(error, "vm-a", "db-a", str(get_state_dir("ledger").path))
    assert "nodes_info.json" not in error


def test_bootstrap_url_needs_a_scheme(expect_error):
    url = "releases.example.org/bootstrap"
    assert_names(expect_error("user-data", "db-a", "--bootstrap-url", url), url, "https://")


def test_user_data_works_with_read_only_state_directory(boot, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(CHECKOUT_DIR))
    expected = boot()
    state = get_state_dir("ledger").path
    for file in state.glob("*.json"):  # A pipeline mounts only the key.
        file.unlink()
    command = [sys.executable, "-m", "deploy", "user-data", "db-a"]
    if os.geteuid() == 0:
        command = ["setpriv", "--inh-caps=-all", "--bounding-set=-all", *command]
    state.chmod(0o500)
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    state.chmod(0o700)
    assert result.returncode == 0, result.stderr
    assert parse_first_boot_files(result.stdout) == expected


def test_untrusted_signing_key_is_not_saved(run):
    for name in ("right", "wrong"):
        run(f"publish --to www --key {make_ssh_key(Path(name).absolute(), name)}")
    Path("cluster.toml").write_text(SETTINGS + "pause_seconds = 9")
    run("publish --to www")
    assert read_release().settings.pause_seconds == 9


# ---- The cluster key


@pytest.fixture
def joined(run):
    """Return the state directory of a joined cluster with a service."""
    Path("cluster.toml").write_text(f'{SETTINGS}setup = "setup.sh"\n')
    run(JOIN)
    state = get_state_dir("ledger")
    run(f"publish --to {state.site_dir}")
    return state


def change(state, edit):
    """Publish a change as `drain` does, without waiting for nodes."""
    publish_change(ClusterSession("", as_json=False, state_dir=state.path), edit)


def drain(state, name="db-c"):
    change(state, lambda release: drain_node(release, name))


def test_key_that_cannot_decrypt_the_release_needs_cluster_option(run, expect_error, joined):
    before = read_release(joined.site_dir).application
    joined.key_file.write_text("5a" * 32)
    option = f"--cluster {joined.path}"
    for command in (f"publish --to {joined.site_dir}", "publish --config cluster.toml", JOIN):
        assert_names(expect_error(*command.split()), option, "recover")
    assert read_release(joined.site_dir).application == before
    assert "warning" in run(f"publish --to {joined.site_dir} {option}")
    assert read_release(joined.site_dir).application != before


def test_key_from_before_a_rotation_proves_the_state_directory(run, joined, tmp_path_factory):
    old_key = joined.read_key()
    rotate_with_released_command(joined.path, tmp_path_factory)
    new_key = joined.read_key()
    drain(joined)
    shutil.move(joined.site_dir, "www")
    joined.remove()
    joined.key_file.write_text(old_key)
    assert "warning" not in run("publish --to www")
    assert joined.read_key() == new_key


def test_job_with_replaced_key_fails(run_cli, joined):
    old_key = joined.read_key()
    change(joined, lambda release: release._replace(key_fingerprint="5a" * 8))
    shutil.move(joined.site_dir, "www")
    joined.remove()
    joined.key_file.write_text(old_key)
    assert run_cli("publish", "--to", "www")[0] == 2


def test_home_without_key_notices_restored_backup(run, expect_error, joined):
    shutil.move(joined.site_dir, "www")
    shutil.copytree("www", "backup")
    joined.remove()
    Path("cluster.toml").write_text(SETTINGS + CHANGE_WITHOUT_KEY)
    run("publish --to www")
    shutil.rmtree("www")
    shutil.move("backup", "www")
    assert_names(expect_error("publish", "--to", "www"), "www/bootstrap/release.json")


# ---- Several directories


@pytest.fixture
def exported(run, joined):
    """Return a joined cluster whose new service version has gone only to the directory `build`."""
    Path("setup.sh").write_text("#!/bin/sh\necho new\n")
    run("publish --to build --cluster ledger")
    return joined


def test_command_without_a_change_delivers_no_export(exported):
    before = read_release(exported.default_site_dir)
    change(exported, lambda release: release)
    assert read_release(exported.default_site_dir) == before


@pytest.mark.parametrize("is_last", [False, True])
def test_deleting_bootstrap_retires_a_directory(exported, is_last):
    drain(exported, "db-b")
    directories = [Path("build"), exported.default_site_dir]
    retired, kept = directories if is_last else reversed(directories)
    shutil.rmtree(retired / "bootstrap")
    drain(exported)
    assert read_release(kept).drained == ["db-b", "db-c"]
    assert not (retired / "bootstrap").exists()


@pytest.mark.usefixtures("exported")
def test_missing_last_directory_is_refused(expect_error):
    shutil.rmtree("build")
    assert_names(expect_error("drain", "db-c", "--cluster", "ledger"), "build", "publish --to")


def test_older_release_is_refused_although_another_directory_is_current(exported):
    shutil.copytree("build", exported.default_site_dir, dirs_exist_ok=True)
    file = Path("build/bootstrap/release.json")
    older = file.read_bytes()
    drain(exported)
    file.write_bytes(older)
    with pytest.raises(CommandError) as refusal:
        drain(exported, "db-b")
    assert_names(str(refusal.value), str(file), "copy")


@pytest.mark.parametrize("was_copied", [True, False])
def test_release_of_colleague_is_never_overwritten(run, exported, capsys, was_copied):
    served = exported.default_site_dir
    if was_copied:
        shutil.copytree("build", served, dirs_exist_ok=True)
    Path("bob.toml").write_text(CHANGE_WITHOUT_KEY)
    run(f"publish --to {served} --config bob.toml")
    with pytest.raises(CommandError):
        drain(exported, "mistyped")
    drain(exported)
    assert read_release(served).settings.pause_seconds == 9
    assert (read_release(served).drained == ["db-c"]) == was_copied
    assert was_copied or str(served) in capsys.readouterr().err


def test_publishing_names_the_export_of_a_colleague_and_applies_its_own_file(run):
    run("publish --to preview")
    run("publish --to www --cluster ledger")
    shutil.copytree("www", "preview", dirs_exist_ok=True)
    shutil.copytree(get_state_dir("ledger").path, "colleague")
    Path("draft.toml").write_text(f"{SETTINGS}pause_seconds = 9\n")
    run("publish --to preview --config draft.toml --cluster ./colleague")
    assert_names(run("publish --to www"), "warning", str(Path("preview").absolute()))
    assert read_release().settings.pause_seconds == 5


def test_colleague_who_publishes_meanwhile_in_another_directory_wins(run, exported):
    shutil.copytree("build", exported.default_site_dir, dirs_exist_ok=True)
    drain(exported, "db-b")
    Path("bob.toml").write_text(CHANGE_WITHOUT_KEY)

    def edit(release):
        run(f"publish --to {exported.default_site_dir} --config bob.toml")
        return drain_node(release, "db-c")

    with pytest.raises(CommandError):
        change(exported, edit)
    drain(exported)
    release = read_release(exported.default_site_dir)
    assert (release.settings.pause_seconds, release.drained) == (9, ["db-b", "db-c"])


def test_directory_of_other_vms_gets_no_release(run, joined):
    Path("others.json").write_text(json.dumps(ALL_MOVED))
    run("publish --to production --nodes-info others.json --cluster ledger")
    drain(joined)
    assert read_release(joined.default_site_dir).nodes == NODES


def test_first_release_does_not_undo_an_option_of_user_data(run, run_cli, boot):
    boot("--pause-seconds 12")
    for line in ("user-data db-b", "publish --to www"):
        code, _, error = run_cli(*line.split())
        assert code == 2
        assert_names(error, "pause_seconds = 12")
    Path("cluster.toml").write_text(f"pause_seconds = 12\n{SETTINGS}")
    run("publish --to www")
    assert read_release().settings.pause_seconds == 12


def test_first_release_without_a_file_keeps_an_option_of_user_data(run, boot):
    Path("cluster.toml").unlink()
    boot(f"--name ledger --pause-seconds 12 --bootstrap-url {WEB_SITE}/bootstrap")
    run("publish --to www --cluster ledger")
    assert read_release().settings.pause_seconds == 12
