# SPDX-License-Identifier: Apache-2.0
"""Machines on which the documents' commands run unchanged, with clocks that the test sets.

A machine is a mount namespace with its own /etc, /root, /run and /var, all in memory. The machines
share a loopback network with 192.0.2.0/24, and a /usr in which the build is installed. They are in
one PID namespace, so no process outlives the test.
"""

import concurrent.futures
import ctypes
import functools
import re
import subprocess
from pathlib import Path

from fixture.environment import BUILD, SOURCE, TIMEOUT_S
from fixture.guide import text_of
from fixture.keyset import typing_fingerprint

PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
CLONE_NEWNET = 0x40000000

# The source and the build may be below /mnt, so they are opened before that is covered.
INSTALL = r"""
exec 3<"$1" 4<"$2"
source=/proc/$$/fd/3 build=/proc/$$/fd/4
ip link set lo up
ip address add 192.0.2.254/24 dev lo
echo 0 >/proc/sys/net/ipv4/ip_unprivileged_port_start

mount -t tmpfs -o mode=755 none /mnt
mkdir /mnt/{hosts,usr,work,dev}
mount -t overlay -o lowerdir=/usr,upperdir=/mnt/usr,workdir=/mnt/work none /usr
cp -a /dev/{null,zero,random,urandom,fd,stdin,stdout,stderr} /mnt/dev
mkdir -m 1777 /mnt/dev/shm
mount --bind /mnt/dev /dev

install $build/keymoot $build/keymoot-agent $build/keymoot-console /usr/bin
install $build/keymoot-key-restore /usr/bin
install $build/keymootd $build/keymoot-keys $build/keymoot-fetch /usr/sbin
install $build/keymoot-admin $build/keymoot-hsm /usr/sbin
install -Dt /usr/lib/keymoot $build/.libs/keymoot-pkcs11.so
install -t /usr/lib/keymoot $source/contrib/systemd/{scheduled-backup,ship-audit-log}
install -Dt /usr/share/doc/keymoot/examples -m 644 $source/conf/backup.conf
cp -r $source/contrib/prometheus /usr/share/doc/keymoot/examples
cp -r $source/contrib/systemd/{sysusers.d,tmpfiles.d} /usr/lib
configure() {
    sed -E 's,@(s?bin)dir@,/usr/\1,; s,@pkglib(exec)?dir@,/usr/lib/keymoot,' "$1" |
        install -D -m 644 /dev/stdin "$2/$(basename "$1" .in)"
}
configure $source/contrib/openssl.cnf.in /usr/share/keymoot
for unit in $source/contrib/systemd/*.in; do configure $unit /usr/lib/systemd/system; done

install -t /usr/lib/softhsm $build/tests/support/quick_rsa/libsofthsm2.so
install $source/tests/system/decade/systemctl.py /usr/bin/systemctl
install $source/tests/system/decade/remote.py /usr/bin/ssh
install $source/tests/system/decade/remote.py /usr/bin/scp

echo ready
read -r
"""

BOOT = """
cd $(mktemp -d /mnt/machine.XXXXXX)
mkdir etc work
mount -t overlay -o lowerdir=/etc,upperdir=etc,workdir=work none /etc
for directory in /root /run /var{,/backups/keymoot} /etc/keymoot{,-agent,-kmip,-siem} \
    /etc/nginx/{conf.d,sites-enabled}; do
    mkdir -p $directory
    mount -t tmpfs -o mode=755 none $directory
done

mkdir -p /run/systemd/system /var/{lib/nginx,log/nginx,www/html}
echo welcome >/var/www/html/index.nginx-debian.html
systemd-sysusers /usr/lib/sysusers.d/keymoot*
systemd-tmpfiles --create /usr/lib/tmpfiles.d/keymoot*

# A server's sandbox allows reading below /usr/lib.
ln -sf /usr/lib/faketimerc.$1 /etc/faketimerc

sleep infinity <&- >&- 2>&- &
ln -sfn /proc/$! /mnt/hosts/$1
echo /proc/$!
"""


def _in_one_line(text):
    return " ".join(re.sub(r"\\\n", " ", text).split())


@functools.cache
def page(name):
    """Returns a page below docs/. A name without a directory is that of a reference page."""
    return text_of(f"docs/{name}" if "/" in name else f"docs/reference/{name}")


@functools.cache
def _is_documented(name, command):
    pattern = r"\S+".join(map(re.escape, _in_one_line(command).split("{}")))
    return re.search(pattern + r"(?![\w-])", _in_one_line(page(name)))


class Machines:
    """Lasts until the end of `test`. machines[NAME] is the last one booted with that name."""

    def __init__(self, test):
        libraries = list(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))
        assert libraries, "libfaketime is not installed; run contrib/install-deps tests"
        self.variables = {
            "HOME": "/root",
            "LD_PRELOAD": str(libraries[0]),
            "FAKETIME_NO_CACHE": 1,
            "FAKETIME_DONT_FAKE_MONOTONIC": 1,
            "FAKETIME_FORCE_MONOTONIC_FIX": 0,
            "NO_FAKE_STAT": 1,
        }
        self.by_name = {}
        self.day = 0

        # The first process of the namespace ends when its standard input is closed.
        unshare = ["unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child"]
        command = [*unshare, "bash", "-ec", INSTALL, "install", SOURCE, BUILD]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        holder = test.enterContext(subprocess.Popen(command, umask=0o022, **pipes))
        assert holder.stdout.readline() == b"ready\n", "cannot install the build"

        self._network = f"/proc/{holder.pid}/ns/net"
        pid_namespace = f"--pid=/proc/{holder.pid}/ns/pid_for_children"
        self._enter = ["nsenter", f"--target={holder.pid}", "--net", "--mount", pid_namespace]

    def __getitem__(self, name):
        return self.by_name[name]

    def __iter__(self):
        return iter(list(self.by_name.values()))

    def execute(self, command, stdin=""):
        options = {"env": {"PATH": PATH}, "umask": 0o022}
        options["start_new_session"] = True  # so that no command prompts on the user's terminal
        if " --sponsor " in str(command[-1]):
            return typing_fingerprint([*self._enter, *command], **options)

        options |= {"capture_output": True, "text": True, "timeout": TIMEOUT_S}
        return subprocess.run([*self._enter, *command], input=stdin, **options)

    def in_network(self, function):
        """Returns the result of function(), whose sockets are in the machines' network."""

        def enter_and_call():
            with open(self._network) as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0
            return function()

        with concurrent.futures.ThreadPoolExecutor(1) as thread:
            return thread.submit(enter_and_call).result()

    def boot(self, name):
        process = self.execute(["unshare", "--mount", "bash", "-ec", BOOT, "boot", name])
        assert process.returncode == 0, process.stderr
        self.by_name[name] = Machine(self, name, process.stdout.strip())
        self.set_day(self.day, [name])
        return self[name]

    def set_day(self, day, names):
        """Puts the time of day of these machines that many days ahead. Timeouts are unaffected."""
        self.day = day
        script = f"cd /usr/lib; for name; do echo +{day}d >new; mv new faketimerc.$name; done"
        self.execute(["sh", "-ec", script, "set_day", *names]).check_returncode()


class Machine:
    def __init__(self, machines, name, process):
        self.name = name
        self.variables = dict(machines.variables)
        self._machines = machines
        self._enter = ["nsenter", f"--mount={process}/ns/mnt", "--wdns=/root"]

    def _execute(self, command, stdin, check):
        variables = [f"{name}={value}" for name, value in self.variables.items()]
        variables += ["KEYMOOT_PASSPHRASE_FILE=env:TYPED", "TYPED=what the administrators type"]
        shell = ["env", *variables, "bash", "-eo", "pipefail", "-c", command]
        process = self._machines.execute([*self._enter, *shell], stdin)

        if check and process.returncode != 0:
            raise AssertionError(
                f"{self.name}# {command}\nexited with {process.returncode} and printed:\n"
                f"{process.stdout}{process.stderr}"
            )
        return process

    def follow(self, name, command, *values, options="", stdin="", check=True):
        """Runs a command as root, and fails unless the page `name` shows it.

        Each {} stands for a word of the page that the reader replaces, here with one of `values`.
        `options` are appended, and must be in the page or in commands.md. Returns the process.
        """
        assert _is_documented(name, command), f"{name} does not show: {command}"
        for option in re.findall(r"--[\w-]+", options):
            assert _is_documented(name, option) or _is_documented("commands.md", option), option

        for value in values:
            command = command.replace("{}", str(value), 1)

        # Each command has a shell of its own.
        if variable := re.fullmatch(r'export (\w+)=(\S+|"[^"]*")\n', command):
            self.variables[variable[1]] = variable[2].strip('"').replace("\\\n", "")
        return self._execute(f"{command} {options}".strip(), stdin, check)

    def shell(self, command, stdin="", check=True):
        """Does what a page says in prose, such as copying a file, and returns the output."""
        assert not re.search(r"(^|[\s(|;])keymootd? ", command), f"use follow() for: {command}"
        return self._execute(command, stdin, check).stdout
