# SPDX-License-Identifier: Apache-2.0
"""No officer alone creates another person, and an operator always takes the CA's key."""

import os
import subprocess

from fixture import BUILD
from fixture.approval import ApprovalTest, entry
from fixture.enrollment import connect_with, read_invitation, succeeded, try_enroll

PINNED_ROLES = ("officer", "custodian")


def public_key():
    generate = "openssl genpkey -algorithm EC -pkeyopt group:P-256"
    command = f"{generate} | openssl pkey -pubout -outform DER"
    return subprocess.check_output(command, shell=True)


def enrollment():
    return {"public_key": public_key(), "claim": os.urandom(32)}


class NewPeople(ApprovalTest):
    def setUp(self):
        self.start(entry("backup"))
        self.ana = self.cluster.connect("officer/ana")
        self.ca = ["--ca-dir", self.cluster.directory / "pki"]
        self.out = self.cluster.directory / "invitation"

    def request(self, who, **fields):
        body = {"who": who, "public_key": public_key(), "valid_s": 60, "days": 1} | fields
        return lambda: self.ana.call(identity_invite=body)

    def invite(self, who, *options):
        return ["identity", "invite", who, "--out", self.out, "--force", *options]

    def test_an_officer_or_custodian_takes_the_cas_key_or_two_votes(self):
        other = self.cluster.directory / "other"
        subprocess.run([BUILD / "keymoot", "pki", "init", "test", "--ca-dir", other], check=True)

        for role in PINNED_ROLES:
            who = f"{role}/new"
            self.assert_refused(self.request(who)(), "ACTION_PROHIBITED", "two votes")
            forged = self.request(who, ca_consent=bytes(70))
            self.assert_refused(forged(), "ACTION_PROHIBITED", "no CA that this server trusts")
            process = self.keymoot("officer/ana", *self.invite(who, "--ca-dir", other))
            self.assertIn("no CA that this server trusts", process.stderr)

        # An officer could write this policy, and cast its one vote.
        self.demand(entry("invite", need=1))
        send = self.request("officer/new")
        self.assert_ok(self.vote("officer/ana", self.pending(send())))
        self.assert_refused(send(), "ACTION_PROHIBITED", "two votes")

        # The votes that protect the policy apply too, even with the CA's key.
        self.demand(entry("policy"))
        self.needs_approval(self.request("officer/new"))
        shown = self.command_needs_approval("officer/ana", *self.invite("custodian/new", *self.ca))
        self.assertIn("custodian/new", shown)

    def test_an_invitation_revokes_no_approver(self):
        self.demand(entry("invite"))
        self.assert_refused(self.request("officer/ben", may_replace=True)(), "ARGUMENTS_BAD")

    def test_only_the_first_holder_unlocks_an_operators_invitation(self):
        self.succeeds("officer/ana", *self.invite("operator/new", *self.ca))
        invitation = read_invitation(self.out)
        holder = connect_with(self.cluster, invitation.certificate, invitation.key)
        first = enrollment()

        for _ in range(2):
            reply = self.assert_ok(holder.call(identity_enroll=first))
            self.assertTrue(reply.certificate.key_passphrase)

        # The first holder has not used the key yet, and must not get to share the name.
        listed = self.assert_ok(self.ana.call(identity_list={})).identity_list.entries
        self.assertEqual([each.state for each in listed if each.who == "operator/new"], ["active"])
        second = try_enroll(self.out, self.cluster.directory / "second", "--no-passphrase")
        self.assertIn("the invitation has been used", second.stderr)
        again = self.keymoot("officer/ana", *self.invite("operator/new", *self.ca))
        self.assertIn("the name operator/new has been used", again.stderr)

    def test_a_suspension_does_not_cost_an_interrupted_enrollment_its_claim(self):
        directory = self.cluster.directory / "new"

        def enroll_during_a_suspension():
            self.succeeds("officer/ana", "identity", "suspend", "operator/new")
            self.assertIn("suspended", try_enroll(self.out, directory, "--no-passphrase").stderr)
            self.succeeds("officer/ana", "identity", "resume", "operator/new")

        self.succeeds("officer/ana", *self.invite("operator/new", *self.ca))
        enroll_during_a_suspension()

        # This is what a run sends before it writes any other file.
        (pending,) = directory.glob("pending-*")
        invitation = read_invitation(self.out)
        holder = connect_with(self.cluster, invitation.certificate, invitation.key)
        self.assert_ok(holder.call(identity_enroll={"claim": pending.read_bytes()}))

        enroll_during_a_suspension()
        succeeded(try_enroll(self.out, directory, "--no-passphrase"))

    def test_an_officer_cannot_have_an_old_invitation_unlocked(self):
        self.succeeds("officer/ana", *self.invite("operator/new", *self.ca))
        command = "openssl pkey -pubout -outform DER".split()
        key = subprocess.check_output(command, input=read_invitation(self.out).key)

        for who in "operator/new", "auditor/other":
            reply = self.request(who, public_key=key)()
            self.assert_refused(reply, "ACTION_PROHIBITED", "no CA that this server trusts")

    def test_people_with_one_name_get_a_file_each(self):
        names = "operator/b", "auditor/b"
        config = self.cluster.config("officer/ana")
        command = BUILD / "keymoot", "identity", "invite", *names, *self.ca, "--config", config
        subprocess.run(command, cwd=self.cluster.directory, check=True)

        for name in "operator-b", "auditor-b":
            invitation = self.cluster.directory / f"{name}.invitation"
            succeeded(try_enroll(invitation, self.cluster.directory / name, "--no-passphrase"))

    def test_an_invitation_has_no_rights_and_makes_no_officer_an_operator(self):
        for role in "officer", "operator", "auditor":
            self.succeeds("officer/ana", *self.invite(f"{role}/new", *self.ca))
            invitation = read_invitation(self.out)
            holder = connect_with(self.cluster, invitation.certificate, invitation.key)
            self.assert_refused(holder.call(cluster_status={}), "FUNCTION_REJECTED", "enroll")

            reply = self.assert_ok(holder.call(identity_enroll=enrollment()))
            self.assertEqual(bool(reply.certificate.certificate), role == "officer")
            self.assertEqual(b"ENCRYPTED" in invitation.certified_key, role != "officer")

        # Only the cluster unlocks the key, and only while the invitation is open.
        directory = self.cluster.directory / "new"
        self.succeeds("officer/ana", "identity", "revoke", "auditor/new", "--yes")
        self.assertNotEqual(try_enroll(self.out, directory, "--no-passphrase").returncode, 0)
        self.assertFalse((directory / "auditor.key").exists())

        self.succeeds("officer/ana", *self.invite("auditor/next", *self.ca))
        succeeded(try_enroll(self.out, directory, "--no-passphrase"))
