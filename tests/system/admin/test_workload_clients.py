# SPDX-License-Identifier: Apache-2.0
"""How `enroll --jwt`, `renew`, `exec` and the agent obtain and renew a workload's certificate."""

import contextlib
import http.server
import itertools
import json
import os
import re
import shutil
import socket
import ssl
import subprocess
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
import yaml

from fixture import BUILD, ClusterTest, master_key, wait_until
from fixture.agent import Agent
from fixture.application import Application
from fixture.backup import restore, take_backup
from fixture.bootstrap import contents
from fixture.child import MODULE, tool_environment
from fixture.enrollment import revoke, succeeded
from fixture.environment import SOURCE, TIMEOUT_S
from fixture.guide import text_of
from fixture.issuer import Issuer, fetching_from, pod
from fixture.kms import STARTER_POLICY, merge
from fixture.pod import PodTest
from fixture.remedy import advised
from fixture.workload import exchange

pytestmark = pytest.mark.regression


class WorkloadAgent(Agent):
    def command(self, *options, **settings):
        words = super().command(*options, **settings)
        return [word for word in words if word not in ("--pin-file", self.pin_file)]

    def serves(self):
        return self.status("GET", "db/data/password") == 200


class ClientTest(PodTest):
    def keymoot(self, *arguments):
        return self.cluster.keymoot(*arguments, config=self.config)

    def exec(self):
        command = [BUILD / "keymoot", "exec", "--config", self.config, "--secret", "P=password"]
        return subprocess.run([*command, "--", "cat", "{P}"], capture_output=True, text=True)

    def assert_exec_works(self):
        process = self.exec()
        self.assertEqual((process.stdout, process.stderr), ("correct horse", ""))

    def assert_fails(self, process, status, text):
        self.assertEqual(process.returncode, status, process.stderr)
        self.assertIn(text, process.stderr)

    def expiry(self):
        command = ["openssl", "x509", "-noout", "-enddate", "-in", self.certificate]
        return ssl.cert_time_to_seconds(subprocess.check_output(command, text=True)[9:-1])

    def wait_for_expiry(self):
        wait_until(lambda: time.time() > self.expiry() + 1, "the certificate has expired")

    def edit_rule(self):
        """Ends the rule's certificates."""
        self.rule["claims"]["sub"] = [pod()["sub"], uuid.uuid4().hex]
        self.apply_policy()

    def replace_issuer_key(self):
        self.issuer.rotate(keep=False)
        self.apply_policy()
        self.project_jwt()


class Commands(ClientTest):
    def test_enroll_finds_the_servers_and_can_be_repeated_after_one_is_lost(self):
        self.start(size=3)
        process = succeeded(self.enroll("--json", servers=self.server_options()[:2]))
        self.assertEqual(json.loads(process.stdout)["identity"], "client/web")
        self.assertEqual(re.findall(r"(?m)^(\w) = \1 ", self.config.read_text()), ["a", "b", "c"])

        # An application that first starts in an outage needs the list of tokens.
        saved = self.config.with_name("client.crt.tokens")
        self.assertIn(b"db", saved.read_bytes())
        for renew in self.assert_exec_works, lambda: self.cluster.run("renew", config=self.config):
            saved.unlink()
            self.certificate.unlink()
            renew()
            self.assertIn(b"db", saved.read_bytes())

        before = contents(self.config.parent)
        self.cluster.servers[0].kill()
        succeeded(self.enroll(servers=self.server_options()[:2]))
        changed = contents(self.config.parent).items() - before.items()
        self.assertEqual({path.name for path, _ in changed}, {"client.crt", "client.crt.mirror"})
        self.assert_exec_works()

    def test_mistakes_can_be_corrected_and_destroy_nothing(self):
        self.start()
        process = self.enroll(jwt=self.jwt.read_text())
        self.assert_fails(process, 2, "names no file")
        self.assertNotIn("eyJ", process.stderr)
        self.assert_fails(self.enroll(jwt=self.cluster.directory / "pin"), 5, "contains no JWT")
        self.assert_fails(self.enroll(servers=["--server", "a"]), 2, "NAME=HOST:PORT")
        self.assert_fails(self.enroll(servers=["--server", "a=h:1"] * 2), 2, "is given twice")

        self.project_jwt(**pod("stranger"))
        self.assert_fails(self.enroll(), 11, "cannot exchange the JWT")
        self.project_jwt(padding="x" * 3000)
        succeeded(self.enroll())

        other = self.issuer.write(self.cluster.directory / "other")
        self.assert_fails(self.enroll(jwt=other), 10, "add --force")
        succeeded(self.enroll("--force", jwt=other))

        self.certificate.write_text(self.ca.with_name("app.crt").read_text())
        before = contents(self.config.parent)
        self.assert_fails(self.enroll("--force"), 5, "is not from a JWT")
        self.assertEqual(contents(self.config.parent), before)

    def test_a_jwt_can_list_200_groups_and_match_by_a_number(self):
        self.start()
        self.rule["typed_claims"] = {"runner_id": 7}
        self.apply_policy()
        groups = [f"acme/{'team-' * 17}{n}" for n in range(200)]

        self.project_jwt(groups_direct=groups, runner_id=8)
        self.assert_fails(self.enroll(), 11, "matches none")
        self.project_jwt(groups_direct=groups * 2, runner_id=7)
        self.assert_fails(self.enroll(), 5, "too long")

        self.project_jwt(groups_direct=groups, runner_id=7)
        self.assertGreater(self.jwt.stat().st_size, 24 * 1024)
        succeeded(self.enroll())
        self.assert_exec_works()

        # A second connection must not offer a TLS ticket, which would hold the certificate.
        agent = WorkloadAgent(self, self.cluster, self.config).start()
        self.assertTrue(agent.serves())
        self.cluster.stop()
        self.cluster.start()
        wait_until(agent.serves, "the agent has connected again")
        self.assertNotIn("ClientHello", self.cluster.servers[0].log())

    def test_commands_exchange_the_jwt_only_when_they_must(self):
        self.start()
        succeeded(self.enroll())
        before = self.certificate.read_text()
        succeeded(self.keymoot("secret", "list"))
        succeeded(self.keymoot("renew"))
        self.assertEqual(self.certificate.read_text(), before)
        self.assertIn("Renewed client/web", self.keymoot("renew", "--force").stdout)

        self.replace_issuer_key()
        self.assert_exec_works()

        self.certificate.unlink()
        self.certificate.with_suffix(".key").unlink()
        with ThreadPoolExecutor(4) as executor:
            list(executor.map(lambda _: self.assert_exec_works(), range(4)))

        self.certificate.unlink()
        self.project_jwt(now=time.time() - 7200)
        self.assert_fails(self.exec(), 125, "expired")

    def test_doctor_reports_only_an_expired_certificate(self):
        self.start()
        succeeded(self.enroll())
        self.rule["lifetime"] = "1s"
        self.apply_policy()
        succeeded(self.keymoot("renew", "--force"))

        self.rule["lifetime"] = "90s"
        self.apply_policy()
        self.wait_for_expiry()

        self.cluster.run_offline(*advised(self.keymoot("doctor").stdout, "renew"))
        doctor = self.keymoot("doctor")
        self.assertRegex(doctor.stdout, r"(?m)^ok +certificates")
        self.assertEqual(doctor.stderr + succeeded(self.keymoot("status")).stderr, "")
        self.assertNotIn("expire", self.cluster.run("cluster", "status"))

    @pytest.mark.root
    def test_root_sends_no_file_that_another_user_has_named(self):
        self.start()
        succeeded(self.enroll())
        os.chown(self.config, 65534, 65534)
        self.assert_fails(self.keymoot("renew", "--force"), 5, "belongs to another user")

    @pytest.mark.root
    def test_nothing_that_another_user_has_planted_is_used(self):
        self.start()
        succeeded(self.enroll())
        self.certificate.unlink()
        key = self.certificate.with_suffix(".key")

        for path in (key, key.parent, key.with_name("ca.crt")):
            os.chown(path, 65534, 65534)
            for process in (self.enroll(), self.enroll("--force"), self.exec()):
                self.assertIn(f"{path} belongs to another user", process.stderr)
            os.chown(path, 0, 0)

        key.symlink_to(key.rename(key.with_name("known")))
        self.assert_fails(self.enroll(), 5, "no link")
        self.assertFalse(self.certificate.exists())

    def test_no_file_that_every_user_can_change_is_used(self):
        self.start()
        succeeded(self.enroll())

        for path in map(self.config.with_name, ("client.conf", "ca.crt", "client.key")):
            path.chmod(0o602)
            self.assert_fails(self.keymoot("renew", "--force"), 5, f"every user can change {path}")
            path.chmod(0o660)
        succeeded(self.keymoot("renew", "--force"))

    def test_a_long_request_is_told_that_its_certificate_has_ended(self):
        self.start()
        identity = exchange(self.cluster, self.jwt.read_text().strip()).identity
        self.edit_rule()

        for size in (1, 100_000):
            reply = self.cluster.connect(identity).call(token_list={"wanted_label": "x" * size})
            self.assertEqual(reply.verdict, reply.ANSWER)
            self.assertEqual(reply.rule, "not-enrolled")

    def test_jobs_can_enroll_in_one_directory_at_once(self):
        self.start()
        with ThreadPoolExecutor(6) as executor:
            list(executor.map(lambda _: succeeded(self.enroll()), range(6)))
        self.assert_exec_works()

    def test_a_missing_certificate_has_a_remedy(self):
        self.start()
        succeeded(self.enroll())
        for command in ("doctor", "status"):
            self.certificate.unlink()
            process = self.keymoot(command)
            self.cluster.run_offline(*advised(process.stdout + process.stderr, "renew"))
            succeeded(self.keymoot("status"))

    def test_enroll_needs_no_server_after_the_exchange(self):
        self.start()
        address = self.cluster.servers[0].address
        listener = self.enterContext(socket.create_server((address[0], 0)))

        def copy(source, target):
            with contextlib.suppress(OSError):
                while data := source.recv(65536):
                    target.sendall(data)
                target.shutdown(socket.SHUT_RDWR)

        def forward_until_certified():
            while True:
                near = self.enterContext(listener.accept()[0])
                if self.certificate.exists():
                    break

                far = self.enterContext(socket.create_connection(address))
                for ends in ((near, far), (far, near)):
                    threading.Thread(target=copy, args=ends, daemon=True).start()
            listener.close()
            near.close()

        threading.Thread(target=forward_until_certified, daemon=True).start()
        forwarded = "%s:%d" % listener.getsockname()
        succeeded(self.enroll("--timeout", "5", servers=["--server", f"a={forwarded}"]))

        self.config.write_text(self.config.read_text().replace(forwarded, "%s:%d" % address))
        succeeded(self.keymoot("renew"))
        self.assertIn("\na = a ", self.config.read_text())

    def test_exec_renews_as_long_as_the_program_runs(self):
        self.start(lifetime="10s")
        self.cluster.new_token("second")
        succeeded(self.enroll())
        marker = uuid.uuid4().hex

        tool = ["env", *map("=".join, tool_environment().items()), "pkcs11-tool"]
        tool += ["--module", MODULE, "--token-label", "db", "--login", "--list-objects"]
        script = 'exec 2>&-; read line; exec "$@" 2>&1'
        with subprocess.Popen(
            [BUILD / "keymoot", "exec", "--", "sh", "-c", script, marker, *tool],
            env=os.environ | {"KEYMOOT_CONF": str(self.config)},
            **dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE),
        ) as program:
            self.assertEqual(program.stderr.read(), b"")  # no other process holds the pipe
            first_expiry = self.expiry()
            wait_until(lambda: time.time() > first_expiry + 1, "the first certificate has expired")
            self.assertIn(b"signer", program.communicate()[0])

        search = ["pgrep", "-f", marker]
        wait_until(lambda: subprocess.run(search, capture_output=True).returncode, "renewal ends")

    @pytest.mark.namespaces
    def test_process_1_gets_renewals_but_no_child_to_wait_for(self):
        self.start(lifetime="10s")
        succeeded(self.enroll())

        command = ["unshare", "--pid", "--kill-child", BUILD / "keymoot", "exec"]
        script = r'use POSIX; $| = 1; print waitpid(-1, WNOHANG), "\n"; <STDIN>'
        with subprocess.Popen(
            [*command, "--config", self.config, "--", "perl", "-e", script],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        ) as program:
            self.assertEqual(program.stdout.readline(), b"-1\n")
            first_expiry = self.expiry()
            wait_until(lambda: self.expiry() > first_expiry, "the certificate is renewed")

    @pytest.mark.root
    @pytest.mark.namespaces
    def test_process_1_reports_that_it_cannot_start_renewals(self):
        self.start()
        succeeded(self.enroll())
        self.jwt.unlink()  # an exchange would need threads

        # The limit counts all processes of a user, and leaves room only for the intermediate one.
        command = ["unshare", "--pid", "--kill-child", "prlimit", "--nproc=2", "setpriv"]
        command += ["--reuid=54917", "--securebits=+no_setuid_fixup", "--inh-caps=+dac_override"]
        command += ["--ambient-caps=+dac_override", "env", "LSAN_OPTIONS=detect_leaks=0"]
        command += [BUILD / "keymoot", "exec", "--config", self.config, "--", "true"]
        process = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
        self.assert_fails(process, 125, "cannot start a process to renew")

    def test_exec_warns_at_its_start_if_it_cannot_renew(self):
        self.start()
        succeeded(self.enroll())
        self.jwt.unlink()

        command = [BUILD / "keymoot", "exec", "--config", self.config, "--", "true"]
        process = subprocess.run(command, capture_output=True, text=True)
        self.assertIn("cannot exchange the JWT", succeeded(process).stderr)


class Sidecar(ClientTest):
    def start_pod(self, **options):
        self.start(**options)
        succeeded(self.enroll())
        self.agent = WorkloadAgent(self, self.cluster, self.config).start(timeout_s=5)

        key = self.certificate.with_suffix(".key")
        self.application = Application(self.cluster, certificate=self.certificate, key=key)
        self.addCleanup(self.application.close)
        self.application.run("login", "start-signing signer")

    def wait_until_pod_works(self):
        """The agent gets no request until it has renewed the certificate for the module."""
        wait_until(lambda: self.application.succeeds("sign"), "the application signs")
        wait_until(self.agent.serves, "the agent serves")

    def test_no_call_fails_through_renewals_a_rotation_and_the_loss_of_the_leader(self):
        self.start_pod(size=3, lifetime="30s", hsm=True)
        first_expiry = self.expiry()
        self.project_jwt(**pod(name="web-2"))
        master_key.install_next(self.cluster.servers)
        self.cluster.run("master-key", "rotate")
        self.cluster.leader().kill()

        wait_until(lambda: time.time() > first_expiry + 1, "the first certificate has expired")
        self.application.run("finish", "sign")
        self.assertTrue(self.agent.serves())
        self.assertIn("shop/web-2", self.keymoot("status").stdout)
        self.assertNotIn("expire", self.application.log() + self.agent.log())

    def test_a_pod_recovers_from_revoked_jwts(self):
        self.start_pod(lifetime="30s")
        self.application.run("finish")

        officer = self.cluster.config("officer/officer")
        self.cluster.run("identity", "suspend", "client/web", config=officer)
        self.assertFalse(self.application.succeeds("sign"))
        self.assertFalse(self.agent.serves())
        self.assertIn("suspended", self.exec().stderr)
        self.cluster.run("identity", "resume", "client/web", config=officer)

        (issuer,) = yaml.safe_load(self.cluster.run("policy", "show"))["issuers"]
        explain = "policy explain client/web --action sign --token shared --owner".split()
        for change in "suspend", "resume":
            self.cluster.run("identity", change, f"issuer/{issuer}", config=officer)
            self.assertEqual("suspended" in self.cluster.run(*explain), change == "suspend")
        self.wait_until_pod_works()

        succeeded(revoke(self.cluster, "client/web", "--jwts"))
        self.assertFalse(self.application.succeeds("sign"))
        self.assertFalse(self.agent.serves())
        self.assertIn("revoked", self.exec().stderr)

        self.project_jwt(now=time.time() + 62)
        self.wait_until_pod_works()
        self.assert_exec_works()

    def test_a_certificate_that_ends_early_is_replaced(self):
        self.start_pod()
        self.application.run("finish")
        backup = take_backup(self.cluster)
        old_jwt = self.jwt.read_text()

        self.replace_issuer_key()
        self.wait_until_pod_works()

        # The restored policy does not know the issuer's new key.
        self.jwt.write_text(old_jwt)
        restore(self.cluster, backup)
        wait_until(self.agent.serves, "the agent serves")

        before = self.certificate.read_text()
        self.cluster.run("master-key", "rotate", "--generate")
        take_backup(self.cluster, "--master-key", master_key.key_file(self.cluster.servers[0]))
        master_key.retire(self.cluster)
        wait_until(lambda: self.certificate.read_text() != before, "the agent renews")
        wait_until(self.agent.serves, "the agent serves")

    def test_a_pod_outlasts_an_outage_in_which_its_certificate_expires(self):
        self.start_pod(lifetime="10s")
        self.application.run("finish")
        self.cluster.stop()
        self.wait_for_expiry()
        self.cluster.start()
        self.wait_until_pod_works()

    def test_no_request_to_the_agent_fails_when_its_rule_is_edited(self):
        self.start()
        succeeded(self.enroll())
        agent = WorkloadAgent(self, self.cluster, self.config).start()
        self.assertTrue(agent.serves())

        for _ in range(3):
            self.edit_rule()
            with ThreadPoolExecutor(8) as executor:
                self.assertEqual(list(executor.map(WorkloadAgent.serves, [agent] * 8)), [True] * 8)

        self.project_jwt(**pod("stranger"))
        self.edit_rule()
        self.assertEqual(agent.status("GET", "db/data/password"), 403)

    def test_a_change_is_made_once_after_its_rule_is_edited(self):
        self.actions += ", create, import, modify, rotate"
        self.start()
        succeeded(self.enroll())
        agent = WorkloadAgent(self, self.cluster, self.config).start()

        for version in (1, 2, 3):
            self.edit_rule()
            self.assertEqual(agent.write("long", text="x" * 63_000), version)

    def test_an_expired_jwt_in_a_variable_is_sent_once(self):
        self.start(lifetime="20s")
        succeeded(self.enroll())
        self.config.write_text(self.config.read_text().replace(str(self.jwt), "env:JWT"))

        with mock.patch.dict(os.environ, JWT=self.issuer.token(now=time.time() - 7200)):
            agent = WorkloadAgent(self, self.cluster, self.config).start()
        self.edit_rule()
        wait_until(lambda: "restart with a new JWT" in agent.log(), "the agent gives up")

        agent.stop()
        self.assertEqual(len(self.cluster.final_audit_records("identity.exchange")), 2)

    def test_an_agent_that_cannot_serve_exits(self):
        self.start()
        succeeded(self.enroll())
        agent = WorkloadAgent(self, self.cluster, self.config).start()

        self.rule |= {"client": "other", "lifetime": "2s"}
        self.apply_policy()
        self.assertEqual(agent.process.wait(TIMEOUT_S), 1)
        agent.process = None
        self.assertIn("another name", agent.log())

        self.project_jwt(**pod("stranger"))
        self.wait_for_expiry()
        process = subprocess.run(agent.command(), capture_output=True, text=True, timeout=TIMEOUT_S)
        self.assert_fails(process, 11, "cannot exchange the JWT")

    def test_the_startup_probes_need_the_token(self):
        self.start()
        succeeded(self.enroll())

        for name, token in itertools.product(("module", "vault-api"), ("db", "missing")):
            agent = WorkloadAgent(self, self.cluster, self.config, token).start()
            manifest = yaml.safe_load((SOURCE / f"contrib/kubernetes/{name}.yaml").read_text())
            sidecar = manifest["spec"]["template"]["spec"]["initContainers"][-1]
            *shell, script = sidecar["startupProbe"]["exec"]["command"]
            script = script.replace("127.0.0.1/8200", "%s/%d" % agent.address)
            script = script.replace(sidecar["command"][-2], str(agent.bearer_file))

            self.assertEqual(subprocess.call([*shell, script]) == 0, token == "db")
            agent.stop()

    def test_a_new_agent_waits_for_the_cluster(self):
        self.start()
        succeeded(self.enroll())
        self.certificate.unlink()
        self.cluster.stop()

        agent = WorkloadAgent(self, self.cluster, self.config)
        (agent.directory / "log").touch()
        with ThreadPoolExecutor() as executor:
            started = executor.submit(agent.start, timeout_s=2)
            wait_until(lambda: "cannot exchange the JWT" in agent.log(), "the agent has tried")
            self.cluster.start()
            wait_until(started.result().serves, "the agent serves")


PODS, CI = "guides/pods.md", "guides/ci-jobs.md"
GITHUB, GITLAB = f"{CI}#github-actions", f"{CI}#gitlab-ci"


def examples(guide, language):
    return re.findall(rf"(?s)```{language}\n(.*?)```", text_of(f"docs/{guide}"))


class Guide(ClusterTest):
    """Begins with a new cluster, and imitates only the issuer."""

    def setUp(self):
        self.cluster = self.start_cluster(1, policy=STARTER_POLICY)
        self.directory = self.cluster.directory / "guide"
        self.directory.mkdir()
        (self.directory / "ca.crt").write_text((self.cluster.directory / "pki/ca.crt").read_text())

    def shell(self, script, **variables):
        variables.setdefault("PATH", f"{BUILD}:{os.environ['PATH']}")
        command = ["bash", "-ec", script.replace("/dev/shm", str(self.directory))]
        return subprocess.check_output(command, cwd=self.directory, env=variables, text=True)

    def admit(self, guide, blocks):
        """Runs the officer's commands, and returns a JWT that the guide's policy admits."""
        addition = examples(guide, "yaml")[0]
        ((name, entry),) = yaml.safe_load(addition)["issuers"].items()
        issuer = Issuer(name, entry["url"], "RS256")
        addition = fetching_from(addition, self.enterContext(issuer.publish()).settings)
        (self.directory / "policy.yaml").write_text(merge(STARTER_POLICY, addition))

        script = "".join(block for block in blocks if not block.startswith("kubectl"))
        self.shell(
            script.replace("policy apply", "policy apply --yes"),
            KEYMOOT_CONF=self.cluster.config("officer/officer"),
        )
        return issuer.token(**{"sub": "job"} | entry["workloads"][0]["claims"])

    def job(self, guide):
        """Fills in the repository's client.conf, and returns the guide's job."""
        (text,) = examples(CI, "ini")
        real = self.cluster.config("client/app").read_text()
        for pattern in r"cluster = .*", r"(?s)\[servers].*":
            text = re.sub(pattern, re.search(pattern, real)[0], text)

        (self.directory / "client.conf").write_text(text)
        return yaml.safe_load(examples(guide, "yaml")[-1])

    def test_kubernetes(self):
        output = self.shell(
            "keymoot enroll --jwt env:JWT --ca ca.crt --dir pod --server a=$ADDRESS\n"
            "keymoot sign ca.crt --key signer --out signature\n"
            "keymoot secret get password",
            JWT=self.admit(PODS, examples(PODS, "sh")[:-1]),
            ADDRESS="%s:%d" % self.cluster.servers[0].address,
            KEYMOOT_CONF="pod/client.conf",
        )
        self.assertRegex(output, r"\n[0-9A-Za-z]{32}$")

    def test_github_actions(self):
        body = json.dumps({"value": self.admit(GITHUB, examples(CI, "sh"))}).encode()

        class TokenService(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                self.send_response(200 if self.headers["Authorization"] == "Bearer job" else 403)
                self.end_headers()
                self.wfile.write(body)

        service = self.enterContext(http.server.HTTPServer(("127.0.0.1", 0), TokenService))
        threading.Thread(target=service.handle_request, daemon=True).start()
        (self.directory / "release.tar").write_text("release")

        self.shell(
            self.job(GITHUB)["jobs"]["sign"]["steps"][-1]["run"],
            RUNNER_TEMP=self.directory,
            ACTIONS_ID_TOKEN_REQUEST_TOKEN="job",
            ACTIONS_ID_TOKEN_REQUEST_URL=f"http://127.0.0.1:{service.server_port}/?version=2",
        )
        self.assertTrue((self.directory / "release.sig").read_bytes())

    def test_gitlab(self):
        jwt = self.admit(GITLAB, examples(CI, "sh"))
        deploy = self.directory / "deploy"
        deploy.write_text('#!/bin/sh\ncat "$PASSWORD"; echo ", ${JWT:-no JWT}"')
        deploy.chmod(0o755)

        # The job has only the programs of the image that it names.
        programs = self.directory / "bin"
        programs.mkdir()
        script = (SOURCE / "contrib/build-images").read_text()
        for name in re.search(r"(?ms)^UTILITIES=\((.*?)\)", script)[1].split():
            (programs / name).symlink_to(shutil.which(name))

        job = self.job(GITLAB)["deploy"]
        self.assertRegex(job["image"], "/keymoot-tools$")
        output = self.shell(job["script"], JWT=jwt, PATH=f"{BUILD}:{programs}")
        self.assertRegex(output, "^[0-9A-Za-z]{32}, no JWT")
        self.assertEqual(list(self.directory.rglob("client.key")), [])
