"""What happens to a company's servers on ordinary days."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import datetime, timezone

from deploy.lab import rootfs
from deploy.lab.mounts import unmount_and_remove
from deploy.lab.process import run_checked
from deploy.lab.state import require_lab
from deploy.lab.variants import vm_image

CHANGES_SECONDS = (60, 120)
"""From now: summer time begins, and ends. The clocks of a lab's nodes are this machine's."""

ZONE = """\
Rule Year {begins:%Y} only - {begins:%b} {begins:%d} {begins:%H:%M:%S}u 1:00 S
Rule Year {ends:%Y} only - {ends:%b} {ends:%d} {ends:%H:%M:%S}u 0 -
Zone Year 1:00 Year CE%sT
"""

CERTIFICATE = """
cd /etc/ssl
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=$(hostname) -keyout new.key -out new.pem
mv new.key private/ssl-cert-snakeoil.key
mv new.pem certs/ssl-cert-snakeoil.pem
a2enmod -q ssl
a2ensite -q default-ssl
systemctl reload apache2
"""


def everywhere(cluster, script, *names):
    """Run it on these nodes at once, or on all."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda n: cluster.shell(n, "sh", "-ec", script), names or cluster.nodes))


def change_time_twice(cluster):
    """Summer time begins, and ends soon after: then the nodes have that hour a second time."""
    begins, ends = (datetime.fromtimestamp(time.time() + s, timezone.utc) for s in CHANGES_SECONDS)
    zone = ZONE.format(begins=begins, ends=ends)
    compile_zone = f"printf '%s' '{zone}' | zic -d /root/zone -; mv /root/zone/Year /etc/localtime"
    everywhere(cluster, compile_zone)
    cluster.wait("summer time", lambda: cluster.shell("node1", "date", "+%Z") == "CEST\n", 90)
    cluster.wait("winter time", lambda: cluster.shell("node1", "date", "+%Z") == "CET\n", 90)
    later = time.time() + 3 * cluster.period_seconds
    cluster.wait("three periods later", lambda: cluster.has_looked_since(later, cluster.nodes))


def renew_certificates(cluster):
    everywhere(cluster, CERTIFICATE)


def rotate_logs(cluster):
    everywhere(cluster, "logrotate --force /etc/logrotate.conf")


def upgrade(cluster, *names):
    """Bring a new libc6, which each service uses: needrestart restarts those that it may."""
    everywhere(
        cluster,
        f"apt-get install -qq -y --reinstall {rootfs.UPGRADE_PACKAGE_DIR}/libc6.deb",
        *names,
    )


DEPLOYMENT = """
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
    """Bring a web site into Apache's folder, which we share: once into it, and once as another."""
    cluster.shell(name, "sh", "-ec", DEPLOYMENT)


SLOW_RELOAD = """
slow=/etc/systemd/system-generators/slow
printf '#!/bin/sh\\nsleep 3\\n' > $slow
chmod 755 $slow
systemctl daemon-reload
rm $slow
"""


def reload_systemd(cluster, name):
    """Have systemd read all units for three seconds, as where there are many."""
    cluster.shell(name, "sh", "-ec", SLOW_RELOAD)


@contextmanager
def frozen_disk(cluster, name):
    """The node's own disk takes no writes meanwhile, as in a backup."""
    disk = str(cluster.root(name).with_name("disk"))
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
    cluster.on(name)


def give_disk(cluster, name):
    """Have the node keep its files on a disk of its own, which can be frozen."""
    cluster.off(name)
    folder = cluster.root(name).parent
    disk, image = folder / "disk", folder / "disk.image"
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
    cluster.on(name)
