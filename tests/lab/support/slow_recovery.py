"""Boot the shop example with a PostgreSQL whose crash recovery takes as long as a test wants."""

import shlex
import subprocess

from tests.lab.support.applications import choose_example_suite, copy_example
from tests.lab.support.disk_lab import SLOW_SECONDS, run_script, succeeds
from tests.lab.support.service_lab import POSTGRESQL_BY_SUITE, ServiceLab

SUITE = choose_example_suite("shop")
MAJOR_VERSION = POSTGRESQL_BY_SUITE[SUITE]
INSTANCE = f"postgresql@{MAJOR_VERSION}-main"
DATA_DIR = f"/var/lib/postgresql/{MAJOR_VERSION}/main"

# A WAL that takes minutes to replay would not fit into the lab's memory. Instead, each read of it
# takes a tenth of a second while the server's working directory has a file named `slow`.
SLOW_READ_SOURCE = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <sys/stat.h>
#include <unistd.h>

#define WAL_SEGMENT_BYTES (16 << 20)

ssize_t pread(int fd, void *buffer, size_t size, off_t offset) {
    ssize_t (*next)(int, void *, size_t, off_t) = dlsym(RTLD_NEXT, "pread");
    struct stat file;
    if (!fstat(fd, &file) && file.st_size == WAL_SEGMENT_BYTES && !access("slow", F_OK))
        usleep(100000);
    return next(fd, buffer, size, offset);
}
"""
WAL_BYTES_PER_SECOND = 10 * 8192
SLOW_READ_FILES = f"""\
[service.files]
"/usr/lib/slow-read.so" = "slow-read.so"
"/etc/postgresql/{MAJOR_VERSION}/main/environment" = "environment"
"""


def create_shop_lab(tmp_path):
    """Return a lab, not yet running, with what `init shop` writes and the slow reads."""
    directory = copy_example("shop", tmp_path)
    command = ["gcc", "-shared", "-fPIC", "-s", "-xc", "-o", directory / "slow-read.so", "-"]
    subprocess.run(command, input=SLOW_READ_SOURCE, text=True, check=True, timeout=60)
    (directory / "environment").write_text("LD_PRELOAD = '/usr/lib/slow-read.so'\n")
    lab = ServiceLab(directory, SUITE)
    lab.edit("[service.files]\n", SLOW_READ_FILES)
    return lab


def run_sql(lab, name, statement):
    return run_script(lab, name, f"runuser -u postgres -- psql -Atc {shlex.quote(statement)} shop")


def prepare_slow_recovery(lab, name, seconds):
    """Write so much WAL that the next crash recovery takes about this long."""
    run_sql(lab, name, "CHECKPOINT")
    message = f"pg_logical_emit_message(true, 'test', repeat('x', {WAL_BYTES_PER_SECOND}))"
    run_sql(lab, name, f"SELECT {message} FROM generate_series(1, {seconds})")  # noqa: S608
    run_script(lab, name, f"touch {DATA_DIR}/slow")


def count_log_lines(lab, name, text):
    """Return how often PostgreSQL has logged a text on a node."""
    return run_script(lab, name, "cat /var/log/postgresql/*.log || :").count(text)


def wait_for_recovery(lab, name, seconds):
    """Wait until PostgreSQL has been recovering on a node for this long."""
    script = f"pgrep --older {seconds} --euid postgres --full startup"
    lab.wait_for(f"{seconds} s of recovery", lambda: succeeds(lab, name, script), SLOW_SECONDS)
