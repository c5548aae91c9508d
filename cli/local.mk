# SPDX-License-Identifier: Apache-2.0
# keymoot, the administration command.
bin_PROGRAMS += keymoot
keymoot_CFLAGS = $(cli_flags)
keymoot_LDFLAGS = $(program_link_flags)
keymoot_LDADD = cli/libkmcli.a $(program_archives) $(tools_libs) $(program_libs) \
	$(SMARTCOLS_LIBS)
keymoot_SOURCES = cli/commands.c cli/commands.h cli/complete.c cli/main.c
EXTRA_keymoot_DEPENDENCIES = keymoot-agent$(EXEEXT) keymoot-console$(EXEEXT) \
	keymoot-key-restore$(EXEEXT)
EXTRA_DIST += conf/client.conf

noinst_LIBRARIES += cli/libkmcli.a
cli_libkmcli_a_CFLAGS = $(cli_flags)
cli_flags = $(program_flags) $(SMARTCOLS_CFLAGS) \
	-DKM_MODULE_FILE='"$(pkglibdir)/keymoot-pkcs11.so"'

# The drills' shell functions are compiled into the program, as rows of {"NAME", "BODY"}.
EXTRA_DIST += cli/drill/faults.sh
BUILT_SOURCES += cli/drill/faults.inc
CLEANFILES += cli/drill/faults.inc
cli/drill/faults.inc: cli/drill/faults.sh
	$(AM_V_GEN)$(MKDIR_P) $(@D) && sed -n -e '/^ *#/d' -e 's/[\\"]/\\&/g' \
		-e 's/^\([a-z_]*\)() {$$/{"\1",/p' -e 's/^ .*/"\\n&"/p' -e 's/^}$$/},/p' \
		$(srcdir)/cli/drill/faults.sh >$@.tmp && mv $@.tmp $@

cli_libkmcli_a_SOURCES = \
	cli/audit/audit.h \
	cli/audit/checkpoint.c \
	cli/audit/cluster.c \
	cli/audit/cluster.h \
	cli/audit/coverage.c \
	cli/audit/cursor.c \
	cli/audit/export.c \
	cli/audit/file.c \
	cli/audit/key.c \
	cli/audit/lookup.c \
	cli/audit/names.c \
	cli/audit/report.c \
	cli/audit/search.c \
	cli/audit/selection.c \
	cli/audit/signature.c \
	cli/audit/stream.c \
	cli/audit/stream.h \
	cli/audit/summary.c \
	cli/audit/tail.c \
	cli/audit/text.c \
	cli/audit/verify.c \
	cli/audit/versions.c \
	cli/client/approval_wait.c \
	cli/client/approval_wait.h \
	cli/client/certificate.c \
	cli/client/certificate.h \
	cli/client/cluster.c \
	cli/client/cluster.h \
	cli/client/identity_list.c \
	cli/client/identity_list.h \
	cli/client/key.c \
	cli/client/key.h \
	cli/client/last_use.c \
	cli/client/last_use.h \
	cli/client/login.c \
	cli/client/login.h \
	cli/client/new_token.c \
	cli/client/new_token.h \
	cli/client/own_server.c \
	cli/client/own_server.h \
	cli/client/signer.c \
	cli/client/signer.h \
	cli/cluster/add.c \
	cli/cluster/backup.c \
	cli/cluster/backup_key.c \
	cli/cluster/backup_key.h \
	cli/cluster/backup_report.c \
	cli/cluster/backup_report.h \
	cli/cluster/backup_schedule.c \
	cli/cluster/caller_status.c \
	cli/cluster/custodian.c \
	cli/cluster/custodian.h \
	cli/cluster/findings.c \
	cli/cluster/findings.h \
	cli/cluster/health.c \
	cli/cluster/health.h \
	cli/cluster/hsm_adopt.c \
	cli/cluster/hsm_objects.c \
	cli/cluster/hsm_objects.h \
	cli/cluster/hsm_orphans.c \
	cli/cluster/hsm_retire.c \
	cli/cluster/master_key.c \
	cli/cluster/master_key_protect.c \
	cli/cluster/metrics.c \
	cli/cluster/offline.c \
	cli/cluster/remove.c \
	cli/cluster/remove.h \
	cli/cluster/role.c \
	cli/cluster/set.c \
	cli/cluster/status.c \
	cli/cluster/status.h \
	cli/cluster/transfer.c \
	cli/cluster/upgrade.c \
	cli/core/cli.h \
	cli/core/commands.def \
	cli/core/daemon.c \
	cli/core/daemon.h \
	cli/core/diff.c \
	cli/core/diff.h \
	cli/core/flags.h \
	cli/core/input.c \
	cli/core/input.h \
	cli/core/out_file.c \
	cli/core/out_file.h \
	cli/core/output.c \
	cli/core/progress.c \
	cli/core/progress.h \
	cli/doctor/backup_timer.c \
	cli/doctor/cluster.c \
	cli/doctor/configuration.c \
	cli/doctor/disk.c \
	cli/doctor/doctor.c \
	cli/doctor/doctor.h \
	cli/doctor/findings.c \
	cli/doctor/kmip.c \
	cli/doctor/probe.c \
	cli/doctor/production.c \
	cli/doctor/renewal.c \
	cli/doctor/secrets.c \
	cli/doctor/server_check.c \
	cli/doctor/server_list.c \
	cli/doctor/token.c \
	cli/drill/command.c \
	cli/drill/drill.c \
	cli/drill/drill.def \
	cli/drill/drill.h \
	cli/drill/fault.c \
	cli/drill/load.c \
	cli/drill/load.h \
	cli/drill/measure.c \
	cli/drill/options.c \
	cli/drill/page.c \
	cli/drill/report.c \
	cli/drill/report.h \
	cli/drill/restore.c \
	cli/drill/targets.c \
	cli/drill/workload.c \
	cli/drill/workload.h \
	cli/envelope/envelope.c \
	cli/envelope/format.c \
	cli/envelope/format.h \
	cli/envelope/io.c \
	cli/envelope/io.h \
	cli/envelope/key.c \
	cli/envelope/key.h \
	cli/envelope/pipeline.c \
	cli/envelope/pipeline.h \
	cli/envelope/rewrap.c \
	cli/governance/alerts.c \
	cli/governance/approval.c \
	cli/governance/identity_admit.c \
	cli/governance/identity_admit.h \
	cli/governance/identity_invite.c \
	cli/governance/identity_list.c \
	cli/governance/identity_revoke.c \
	cli/governance/invite_person.c \
	cli/governance/invite_person.h \
	cli/governance/policy_access.c \
	cli/governance/policy_access.h \
	cli/governance/policy_apply.c \
	cli/governance/policy_base.c \
	cli/governance/policy_base.h \
	cli/governance/policy_check.c \
	cli/governance/policy_draft.c \
	cli/governance/policy_explain.c \
	cli/governance/policy_file.h \
	cli/governance/policy_impact.c \
	cli/governance/policy_init.c \
	cli/governance/policy_set_keys.c \
	cli/governance/policy_show.c \
	cli/governance/policy_usage.c \
	cli/governance/policy_usage.h \
	cli/keys/certificate_import.c \
	cli/keys/certificate_show.c \
	cli/keys/exec.c \
	cli/keys/exec_files.c \
	cli/keys/expiry_list.c \
	cli/keys/expiry_list.h \
	cli/keys/key_bundle.c \
	cli/keys/key_bundle.h \
	cli/keys/key_bundle_encrypted.c \
	cli/keys/key_bundle_parts.c \
	cli/keys/key_create.c \
	cli/keys/key_csr.c \
	cli/keys/key_destroy.c \
	cli/keys/key_export.c \
	cli/keys/key_encoding.c \
	cli/keys/key_encoding.h \
	cli/keys/key_file.c \
	cli/keys/key_import.c \
	cli/keys/key_import_token.c \
	cli/keys/key_list.c \
	cli/keys/key_proof.c \
	cli/keys/key_purpose.c \
	cli/keys/key_purpose.h \
	cli/keys/key_restore_options.c \
	cli/keys/key_restore_options.h \
	cli/keys/key_rotate.c \
	cli/keys/key_show.c \
	cli/keys/key_sorter.c \
	cli/keys/key_state.c \
	cli/keys/key_transfer.c \
	cli/keys/key_transfer.h \
	cli/keys/key_uri.c \
	cli/keys/keys.h \
	cli/keys/secret.c \
	cli/keys/secret_put.c \
	cli/keys/softhsm.h \
	cli/keys/softhsm_file.c \
	cli/keys/softhsm_object.c \
	cli/keys/softhsm_token.c \
	cli/keys/token.c \
	cli/keys/token_list.c \
	cli/keys/trash.h \
	cli/keys/trash_change.c \
	cli/keys/trash_list.c \
	cli/kmip/issue.c \
	cli/pki/admin_key.c \
	cli/pki/admin_key.h \
	cli/pki/credentials.c \
	cli/pki/credentials.h \
	cli/pki/csr.c \
	cli/pki/identity.h \
	cli/pki/identity_name.c \
	cli/pki/init.c \
	cli/pki/install.c \
	cli/pki/invitation.c \
	cli/pki/invitation.h \
	cli/pki/issue.c \
	cli/pki/local_server.c \
	cli/pki/local_server.h \
	cli/pki/master_key.c \
	cli/pki/pair.c \
	cli/pki/pki.c \
	cli/pki/pki.h \
	cli/pki/prometheus.c \
	cli/pki/prometheus.h \
	cli/pki/renew.c \
	cli/pki/request.c \
	cli/pki/show.c \
	cli/pki/timer_run.c \
	cli/pki/timer_run.h \
	cli/pki/token_key.c \
	cli/pki/token_key.h \
	cli/review/changes.c \
	cli/review/command.c \
	cli/review/export.c \
	cli/review/repeat.c \
	cli/review/review.h \
	cli/setup/cluster_create.c \
	cli/setup/cluster_create.h \
	cli/setup/cluster_invite.c \
	cli/setup/cluster_join.c \
	cli/setup/context_commands.c \
	cli/setup/enroll.c \
	cli/setup/enroll_jwt.c \
	cli/setup/enroll_jwt.h \
	cli/setup/restore.c \
	cli/setup/setup.c \
	cli/setup/setup.h \
	cli/setup/start.c \
	cli/signing/jwt.c \
	cli/signing/key_public.c \
	cli/signing/output.c \
	cli/signing/sign.c \
	cli/signing/signing.h
