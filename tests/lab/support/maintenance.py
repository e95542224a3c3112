"""Routine events on production servers: upgrades, backups, log rotation and clock changes."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime

from deploy.lab import rootfs
from deploy.lab.lab_mounts import unmount_and_remove
from deploy.lab.lab_record import require_lab
from deploy.lab.process import run_checked
from deploy.lab.variants import vm_image

DST_CHANGE_DELAYS_SECONDS = (60, 120)
"""When daylight saving time starts and ends. Nodes share the host's clock, so it can't be set."""

ZONE_TEMPLATE = """\
Rule Year {begins:%Y} only - {begins:%b} {begins:%d} {begins:%H:%M:%S}u 1:00 S
Rule Year {ends:%Y} only - {ends:%b} {ends:%d} {ends:%H:%M:%S}u 0 -
Zone Year 1:00 Year CE%sT
"""

RENEW_CERTIFICATE_SCRIPT = """
cd /etc/ssl
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=$(hostname) -keyout new.key -out new.pem
mv new.key private/ssl-cert-snakeoil.key
mv new.pem certs/ssl-cert-snakeoil.pem
a2enmod -q ssl
a2ensite -q default-ssl
systemctl reload apache2
"""


def run_on_nodes(cluster, script, *names):
    """Run a script concurrently on the given nodes, or on all nodes."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda n: cluster.shell(n, "sh", "-ec", script), names or cluster.nodes))


def cycle_daylight_saving(cluster):
    """Start daylight saving time and end it soon after, so that one local hour repeats."""
    begins, ends = (datetime.fromtimestamp(time.time() + s, UTC) for s in DST_CHANGE_DELAYS_SECONDS)
    zone = ZONE_TEMPLATE.format(begins=begins, ends=ends)
    compile_zone = f"printf '%s' '{zone}' | zic -d /root/zone -; mv /root/zone/Year /etc/localtime"
    run_on_nodes(cluster, compile_zone)
    cluster.wait_for("summer time", lambda: cluster.shell("node1", "date", "+%Z") == "CEST\n", 90)
    cluster.wait_for("winter time", lambda: cluster.shell("node1", "date", "+%Z") == "CET\n", 90)
    later = time.time() + 3 * cluster.period_seconds
    cluster.wait_for("three periods later", lambda: cluster.has_cycled_since(later, cluster.nodes))


def renew_certificates(cluster):
    run_on_nodes(cluster, RENEW_CERTIFICATE_SCRIPT)


def rotate_logs(cluster):
    run_on_nodes(cluster, "logrotate --force /etc/logrotate.conf")


def upgrade_libc(cluster, *names):
    """Reinstall libc6, after which needrestart, if installed, restarts every service it may."""
    run_on_nodes(
        cluster,
        f"apt-get install -qq -y --reinstall {rootfs.UPGRADE_PACKAGE_DIR}/libc6.deb",
        *names,
    )


DEPLOY_SITE_SCRIPT = """
cd /var/www
find html -mindepth 1 -delete # rsync --delete
sleep 5
mkdir new
echo "our shop" > new/index.html
mv html old
mv new html
rm -r old
"""


def deploy_web_site(cluster, name):
    """Empty Apache's document root, which the agent shares, and then replace the directory."""
    cluster.shell(name, "sh", "-ec", DEPLOY_SITE_SCRIPT)


SLOW_RELOAD_SCRIPT = """
slow=/etc/systemd/system-generators/slow
printf '#!/bin/sh\\nsleep 3\\n' > $slow
chmod 755 $slow
systemctl daemon-reload
rm $slow
"""


def reload_systemd(cluster, name):
    """Make systemd spend three seconds on a reload, as on a host with many units."""
    cluster.shell(name, "sh", "-ec", SLOW_RELOAD_SCRIPT)


@contextmanager
def frozen_disk(cluster, name):
    """Block all writes to the node's disk within the block, as a backup does."""
    disk = str(cluster.get_root(name).with_name("disk"))
    run_checked(["fsfreeze", "--freeze", disk])
    try:
        yield
    finally:
        run_checked(["fsfreeze", "--unfreeze", disk])


def back_up(cluster, name, seconds):
    with frozen_disk(cluster, name):
        time.sleep(seconds)


def reboot(cluster, name):
    cluster.shell(name, "systemctl", "reboot")
    cluster.power_on(name)


def move_to_own_disk(cluster, name):
    """Move the node's files to a loop device, so that its file system can be frozen."""
    cluster.power_off(name)
    folder = cluster.get_root(name).parent
    disk = folder / "disk"
    image = folder / "disk.image"
    lower = rootfs.get_cache_path(require_lab().suite)
    run_checked(["umount", str(folder / "root")])
    unmount_and_remove(folder / "work")
    (folder / "content").mkdir()
    (folder / "upper").rename(folder / "content" / "upper")
    vm_image.create_ext4_image(folder / "content", image, "2G")
    unmount_and_remove(folder / "content")
    disk.mkdir()
    run_checked(["mount", "-o", "loop", str(image), str(disk)])
    (disk / "work").mkdir()
    options = f"lowerdir={lower},upperdir={disk}/upper,workdir={disk}/work"
    run_checked(["mount", "-t", "overlay", "overlay", "-o", options, str(folder / "root")])
    cluster.power_on(name)
