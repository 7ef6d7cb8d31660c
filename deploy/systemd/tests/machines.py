"""Disposable systemd-nspawn containers that stand in for Debian virtual machines.

Each boots from an overlay of the host's root file system, joins a private bridge, and has a size-limited
/var/lib/higuma. Call `enter_namespaces` first, so that no mount, link or process outlives the caller.
"""

import contextlib
import os
import pathlib
import pty
import secrets
import select
import shutil
import signal
import subprocess
import sys
import time

BASE_DIR = pathlib.Path("/mnt")
BRIDGE = "machines"
# Enough for a few log segments and snapshots, plus the free space that a node requires.
DISK_SIZE = "1200M"
HANG_TIMEOUT_S = 120
UNSHARE = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]

# A replacement for scp that needs no SSH server. Every machine's /etc/higuma is mounted under /net/ADDRESS.
SCP = """#!/bin/bash
set -e
to=${!#}
case $to in *:/etc/higuma/*) ;; *) echo "scp: unsupported destination $to" >&2; exit 1 ;; esac
exec cp "${@:1:$#-1}" "/net/${to%%:*}${to#*:}"
"""


class Failure(Exception):
    """A failed assertion."""


def check(condition, expected, actual):
    if not condition:
        raise Failure(f"expected: {expected}\nactual: {actual}")


def wait_for(description, probe, predicate):
    """Polls `probe` and returns the first value that satisfies `predicate`."""
    deadline = time.monotonic() + HANG_TIMEOUT_S
    while not predicate(value := probe()):
        check(time.monotonic() < deadline, f"{description} within {HANG_TIMEOUT_S} s", value)
        time.sleep(0.1)
    return value


def run(*args):
    return subprocess.run(args, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False)


def run_checked(*args):
    result = run(*args)
    check(result.returncode == 0, f"{args} to succeed", result.stdout + result.stderr)


def unmet_requirement():
    """Returns the first requirement that the host lacks, or None. Installs systemd-nspawn if necessary."""
    if os.geteuid() != 0:
        return "root"
    if not shutil.which("dpkg-deb") or not pathlib.Path("/lib/systemd/systemd").exists():
        return "Debian with systemd"
    if run(*UNSHARE, "true").returncode != 0:
        return "mount, network and PID namespaces"
    if not shutil.which("systemd-nspawn"):
        run("sh", "-c", "DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends systemd-container")
    return None if shutil.which("systemd-nspawn") else "systemd-nspawn (apt-get install systemd-container)"


def enter_namespaces():
    """Re-executes this process in private mount, network and PID namespaces."""
    if not os.environ.get("HIGUMA_MACHINES"):
        os.environ["HIGUMA_MACHINES"] = "1"
        os.execvp("unshare", [*UNSHARE, sys.executable, *sys.argv])


def config_dir(address):
    """Returns the host path of a machine's /etc/higuma."""
    return BASE_DIR / "net" / address / "etc/higuma"


class Fleet(dict):
    """The running machines by hostname. They share a bridge and a base image."""

    def __init__(self):
        super().__init__()
        # Overlay layers must not overlap, so the upper layers need their own file system.
        run_checked("mount", "-t", "tmpfs", "tmpfs", BASE_DIR)
        for name in ("net", "share"):
            (BASE_DIR / name).mkdir()
        run_checked("ip", "link", "set", "lo", "up")
        run_checked("ip", "link", "add", BRIDGE, "up", "type", "bridge")
        self.layers = ["/"]

    def boot(self, addresses):
        """Boots machines in parallel, given their addresses by hostname."""
        for name, address in addresses.items():
            self[name] = Machine(name, address, self.layers)
        for name in addresses:
            self[name].finish_boot()

    def reboot(self, name):
        """Cuts a machine's power and boots it again. Only /var/lib/higuma and /srv are lost."""
        address = self[name].address
        self.power_off(name)
        self[name] = Machine(name, address, self.layers, keep_files=True)
        self[name].finish_boot()

    def save_image(self, name):
        """Stops a machine and uses its file system as the base of later machines."""
        self.layers.insert(0, str(self[name].upper))
        self.power_off(name)

    def power_off(self, *names):
        for name in names:
            self.pop(name).power_off()


class Machine:
    def __init__(self, name, address, layers, keep_files=False):
        self.name, self.address, self.init_pid = name, address, None
        directory, etc = BASE_DIR / name, config_dir(address)
        self.root, self.upper, self.log = directory / "root", directory / "upper", directory / "console.log"
        for path in () if keep_files else (etc, self.root, self.upper, directory / "work"):
            shutil.rmtree(path, ignore_errors=True)
            path.mkdir(parents=True)
        options = f"lowerdir={':'.join(layers)},upperdir={self.upper},workdir={directory / 'work'}"
        run_checked("mount", "-t", "overlay", "overlay", "-o", options, self.root)
        (self.root / "net").mkdir(exist_ok=True)
        (self.root / "usr/local/bin/scp").write_text(SCP)
        (self.root / "usr/local/bin/scp").chmod(0o755)
        (self.root / "etc/hostname").write_text(f"{name}\n")
        (self.root / "etc/machine-id").write_text(f"{secrets.token_hex(16)}\n")
        # Minimal Debian images exclude documentation.
        (self.root / "etc/dpkg/dpkg.cfg.d/zz-higuma").write_text("path-include /usr/share/doc/higuma*\n")
        args = [
            "systemd-nspawn", "--quiet", "--register=no", "--keep-unit", "--link-journal=no",
            "--resolv-conf=off", "--timezone=off", f"--machine={name}", f"--directory={self.root}",
            f"--network-bridge={BRIDGE}", f"--bind={BASE_DIR / 'net'}:/net",
            f"--bind={etc}:/etc/higuma", f"--tmpfs=/var/lib/higuma:size={DISK_SIZE},mode=755",
            f"--bind={BASE_DIR / 'share'}:/share", "--tmpfs=/srv", "--boot", "--console=pipe",
            "systemd.unit=basic.target",
        ]  # fmt: skip
        self.cgroups = create_cgroups(f"higuma-{name}")
        join_cgroups = "".join(f"echo $$ > {cgroup}/cgroup.procs; " for cgroup in self.cgroups)
        with open(self.log, "wb") as log:
            self.process = subprocess.Popen(
                ["sh", "-c", join_cgroups + 'exec "$@"', "sh", *args],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, env={"PATH": os.environ["PATH"]},
            )  # fmt: skip

    def finish_boot(self):
        """Waits for systemd, then configures the network."""

        def state():
            check(self.process.poll() is None, f"{self.name} to boot", self.log.read_text(errors="replace"))
            children = pathlib.Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children")
            self.init_pid = next(iter(children.read_text().split()), None)
            return self.init_pid and self.run("systemctl", "is-system-running").stdout.strip()

        wait_for(f"{self.name} to boot", state, lambda value: value in ("running", "degraded"))
        run_checked(*self.command("ip", "address", "add", f"{self.address}/8", "dev", "host0"))
        run_checked(*self.command("ip", "link", "set", "host0", "up"))

    def command(self, *args):
        variables = ["HOME=/srv", "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "TERM=dumb", "SYSTEMD_PAGER="]
        return ["nsenter", "--target", self.init_pid, "--all", "env", "--chdir=/srv", "-i", *variables, *args]

    def run(self, *args):
        return run(*self.command(*args))

    def run_in_terminal(self, script):
        """Runs a script on a pseudoterminal and confirms every prompt. Returns the exit code and output."""
        controller, terminal = pty.openpty()
        process = subprocess.Popen(
            self.command("bash", "-euo", "pipefail", "-c", script),
            stdin=terminal, stdout=terminal, stderr=terminal, start_new_session=True,
        )  # fmt: skip
        os.close(terminal)
        output, confirmations = "", 0
        deadline = time.monotonic() + HANG_TIMEOUT_S
        # Reading a closed pseudoterminal fails with EIO instead of returning EOF.
        with contextlib.suppress(OSError):
            while True:
                if not select.select([controller], [], [], max(0, deadline - time.monotonic()))[0]:
                    process.kill()
                    raise Failure(f"{self.name}: timed out after {HANG_TIMEOUT_S} s\n{script}\n{output}")
                chunk = os.read(controller, 1 << 16)
                if not chunk:
                    break
                output += chunk.decode(errors="replace")
                if output.count("[y/N]") > confirmations:
                    confirmations += 1
                    os.write(controller, b"y\n")
        os.close(controller)
        return process.wait(HANG_TIMEOUT_S), output.replace("\r\n", "\n")

    def power_off(self):
        if self.init_pid and self.process.poll() is None:
            # Killing init stops the container and lets systemd-nspawn clean up.
            os.kill(int(self.init_pid), signal.SIGKILL)
        else:
            self.process.kill()
        self.process.wait(HANG_TIMEOUT_S)
        run_checked("umount", self.root)
        for cgroup in self.cgroups:
            remove_cgroup(cgroup)


def create_cgroups(name):
    """Creates a cgroup in each hierarchy that systemd uses, so that machines do not share one."""
    base = pathlib.Path("/sys/fs/cgroup")
    hierarchies = [path for path in (base, base / "unified", base / "systemd") if (path / "cgroup.procs").exists()]
    cgroups = [path / f"{name}-{secrets.token_hex(4)}" for path in hierarchies]
    for cgroup in cgroups:
        cgroup.mkdir()
    return cgroups


def remove_cgroup(cgroup):
    """Removes a cgroup tree, retrying briefly while its processes exit."""
    deadline = time.monotonic() + 5
    while cgroup.exists() and time.monotonic() < deadline:
        for path, _, _ in os.walk(cgroup, topdown=False):
            with contextlib.suppress(OSError):
                os.rmdir(path)
        time.sleep(0.02)
