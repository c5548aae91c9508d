# SPDX-License-Identifier: Apache-2.0
"""Follows the production guide on separate machines, and then serves nginx from its cluster."""

import concurrent.futures
import re
import unittest

import pytest

from fixture import wait_until
from fixture.guide import Result, host_steps
from fixture.keyset import RELAYED_FINGERPRINT

from .machines import page
from .site import ADMIN, BACKUPS, REPLACE, Site, guide_steps

pytestmark = [
    pytest.mark.namespaces,
    pytest.mark.no_sanitizer,
    pytest.mark.program("nginx", "curl", "systemd-sysusers", "prometheus", "promtool"),
]

GUIDE = "guides/deploy-with-hsms.md"
COMMANDS_MAX = 25
JOIN_LOG = "/var/log/join.log"

# All machines see /mnt, so a directory there stands for a removable disk or a safe.
MOUNT_CA = "mkdir -p /mnt/ca/lost+found {0} && mount --bind /mnt/ca {0}"
TAKE_CA_OFFLINE = f"cp -a {ADMIN} /mnt/second-disk && umount {ADMIN}/pki"

COVER_BACKUPS = f"mkdir -p /var/own && mount --bind /var/own {BACKUPS}"

LEFT_AT_FIRST = [
    "`keymoot policy init`",
    "never been backed up",
    "`keymoot backup schedule`",
    "no spare HSM",
    "nothing has read the metrics of server a",
    "hsm.so-pin",
]

# Nobody types a passphrase for a timer.
UNATTENDED = "env -u KEYMOOT_PASSPHRASE_FILE"


class Production(unittest.TestCase):
    def check(self, host, step):
        machine = self.site.machines[host]
        command, values = step.command, []
        if "FINGERPRINT" in command:
            command, values = command.replace("FINGERPRINT", "{}"), [self.key_set]

        def run():
            done = machine.follow(GUIDE, command, *values, check=False)
            return Result(done.returncode, done.stdout + done.stderr)

        if command.startswith("promtool"):
            wait_until(lambda: run().matches(step.output), "Prometheus has scraped all servers")
            return

        result = run()
        self.assertTrue(result.matches(step.output), f"{host}# {command}{result.output}")
        if key_set := re.search(r"hsm confirm-spare (\w+)", result.output):
            self.key_set = key_set[1]

    def follow_the_guide(self):
        site, steps = self.site, host_steps(GUIDE)
        for name in {"b", "c"}.union(*(step.hosts for step in steps)):
            site.machines.boot(name)
        for name in "a", "b", "c", "spare":
            site.prepare_hsm(site.machines[name])
        site.a.shell(MOUNT_CA.format(f"{ADMIN}/pki"))

        for step in steps:
            if step.command.startswith("apt "):
                site.machines["mon"].shell("install -d -o prometheus /var/lib/prometheus")
                continue

            if step.command.startswith("ssh mon keymoot enroll"):
                self.check_that_the_doctor_lists("b", *LEFT_AT_FIRST)

            if step.command.startswith("keymoot backup schedule"):
                self.check_that_the_servers_own_disk_is_refused()

            if step.command.startswith("keymoot doctor"):
                self.check_that_unmounted_storage_is_refused()
                site.a.shell(TAKE_CA_OFFLINE)
                for server in site.servers:
                    server.shell(f"mv hsm.so-pin /mnt/{server.name}.so-pin")

            for host in step.hosts:
                self.check(host, step)

    def check_that_the_servers_own_disk_is_refused(self):
        machine = self.site.a

        # The directory is on the server's disk, and then missing.
        for script in COVER_BACKUPS, "mount --bind /var/own /var/backups":
            machine.shell(script)
            done = machine.follow(GUIDE, "keymoot backup schedule", check=False)
            self.assertIn("would be lost with this machine", done.stderr)
            self.assertEqual(done.stdout, "")
            machine.shell(f"test ! -e /etc/keymoot/backup.conf && umount {script.split()[-1]}")

    def check_that_unmounted_storage_is_refused(self):
        machine = self.site.a
        machine.shell(COVER_BACKUPS)

        again = "keymoot backup schedule"
        done = machine.follow(GUIDE, again, options=f"--out {BACKUPS}", check=False)
        self.assertIn("mount their storage", " ".join(done.stderr.split()))
        machine.shell(f"! systemctl start keymoot-backup && test -z \"$(ls {BACKUPS})\"")
        findings = "would be lost with this machine", "mount its storage", "unmount"
        self.check_that_the_doctor_lists("a", *findings)
        machine.shell(f"umount {BACKUPS}")

    def check_that_the_doctor_lists(self, host, *texts):
        report = self.site.machines[host].follow(GUIDE, "keymoot doctor --production", check=False)
        for text in texts:
            self.assertIn(text, " ".join(report.stdout.split()))

    def check_that_nothing_is_left(self):
        (doctor,) = (step for step in host_steps(GUIDE) if "keymoot doctor" in step.command)
        for server in self.site.servers:
            self.check(server.name, doctor)

    def run_timers(self):
        for machine in *self.site.servers, self.site.machines["mon"], self.site.machines["web"]:
            machine.shell(f"{UNATTENDED} systemctl start keymoot-backup keymoot-renew")

    def check_that_prometheus_can_scrape_c(self):
        self.site.machines["mon"].shell(
            "cd /etc/prometheus/keymoot && curl -fsS --cacert metrics.crt --cert auditor.crt "
            "--key auditor.key --connect-to ::192.0.2.3:7002 https://keymoot.internal/metrics"
        )

    def check_that_nginx_serves(self):
        curl = "curl -sS --cacert trial.crt --connect-to ::192.0.2.10: https://www.example.com"
        self.assertEqual(self.site.machines["web"].shell(curl), "welcome\n")

    def replace_server_c(self):
        """The new server has another machine and HSM, and the CA's key stays with the operator."""
        site, olga = self.site, self.site.machines["olga"]
        site.officers = [site.machines["ana"], site.machines["ben"]]
        site.prepare_hsm(site.machines.boot("c"))
        olga.shell(MOUNT_CA.format("keymoot/pki"))

        remove, invite = (command for hosts, command in guide_steps(REPLACE) if hosts == ["laptop"])
        site.with_approval(olga, REPLACE, remove)
        self.check_that_nginx_serves()

        invite = invite.strip().replace("old/server/hsm.pin", "{}")
        join = (olga, REPLACE, invite, "/etc/keymoot/server/hsm.pin")
        with concurrent.futures.ThreadPoolExecutor() as executor:
            joining = executor.submit(site.with_approval, *join, options=f"--hsm-join &>{JOIN_LOG}")

            def find_fingerprint():
                log = olga.shell(f"cat {JOIN_LOG}", check=False)
                assert not joining.done(), f"the join has ended: {joining.exception()}\n{log}"
                return RELAYED_FINGERPRINT.search(log)

            typed = wait_until(find_fingerprint, "the new HSM shows its fingerprint")[0]
            so_pin = "--so-pin-file /mnt/a.so-pin"
            site.a.follow(REPLACE, "keymoot hsm sponsor --for c", options=so_pin, stdin=typed)
        joining.result()

        olga.shell("umount keymoot/pki")
        site.machines["c"].shell("mv hsm.so-pin /mnt/c.so-pin")
        site.wait_until_serving()

    def test_the_guide_takes_few_commands_and_carries_only_invitations_and_a_backup(self):
        commands = "".join(step.command * len(step.hosts) for step in host_steps(GUIDE))
        count = len(re.findall(r"(?m)(?:^|[|;&] *|ssh \w+ )keymoot ", commands))

        self.assertLessEqual(count, COMMANDS_MAX)
        self.assertIn(f"in {count} `keymoot` commands", page(GUIDE))
        carried = re.findall(r"scp (?:\$\(ls )?(\S+)", commands)
        self.assertEqual(carried, ["$name.invitation", f"{BACKUPS}/*.kmb"])

    def test_the_guide_leaves_nothing_to_do_and_nginx_outlives_a_server(self):
        self.site = site = Site(self)
        self.follow_the_guide()
        self.check_that_nothing_is_left()

        site.follow_guide("guides/nginx.md")
        shown = site.machines["web"].follow("guides/nginx.md", "keymoot key show www").stdout
        self.assertRegex(shown, "Back end: +hsm")

        site.machines["c"].shell("kill -KILL $(cat /run/keymootd.pid) && rm /run/keymootd.pid")
        self.check_that_nginx_serves()
        self.replace_server_c()

        self.run_timers()
        self.assertEqual(len(site.a.shell(f"ls {BACKUPS}/audit/*.jsonl.gz").split()), 2)
        self.check_that_prometheus_can_scrape_c()
        self.check_that_nothing_is_left()

        site.a.shell("touch /run/keymoot-backup.timer.stopped")
        self.check_that_the_doctor_lists("a", "keymoot-backup.timer is not running")
        site.a.shell("mv /etc/keymoot/backup.conf /mnt")
        self.check_that_the_doctor_lists("c", "no server that answers takes nightly backups")

        # Without b, nginx depends on the new server.
        site.machines["b"].shell("systemctl stop keymootd")
        self.check_that_nginx_serves()
