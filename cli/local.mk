# SPDX-License-Identifier: Apache-2.0
# keymoot, the administration command.
bin_PROGRAMS += keymoot
keymoot_CFLAGS = $(AM_CFLAGS) $(JANSSON_CFLAGS) $(SMARTCOLS_CFLAGS) $(SODIUM_CFLAGS) \
	-DKM_MODULE_FILE='"$(pkglibdir)/keymoot-pkcs11.so"' -DKM_CHART_JS='"$(CHART_JS)"'
keymoot_LDADD = server/libkmserver.la common/libkmtools.la common/libkmcommon.la \
	$(CRYPTO_LIBS) $(PROTOBUFC_LIBS) $(JANSSON_LIBS) $(SMARTCOLS_LIBS) \
	$(MICROHTTPD_LIBS) $(GNUTLS_LIBS) $(SODIUM_LIBS) $(SYSTEMD_LIBS) -lpthread -ldl
EXTRA_DIST += conf/client.conf docs/backup.md docs/cli.md docs/identities.md \
	docs/master-key.md docs/upgrade.md

# The console's page is compiled into the program, as rows of {"/NAME", "CONTENT"}.
console_files = cli/console/charts.js cli/console/dom.js cli/console/icon.svg \
	cli/console/index.html cli/console/main.js cli/console/problems.js cli/console/style.css \
	cli/console/traffic.js cli/console/view_audit.js cli/console/view_governance.js \
	cli/console/view_keys.js cli/console/view_overview.js
EXTRA_DIST += $(console_files) docs/console.md docs/images/console.png
BUILT_SOURCES += cli/console_files.inc
CLEANFILES += cli/console_files.inc
cli/console_files.inc: $(console_files)
	$(AM_V_GEN)$(MKDIR_P) cli && for file in $(console_files); do \
		echo "{\"/$${file##*/}\","; \
		od -An -v -to1 $(srcdir)/$$file | sed 's/ /\\/g; s/.*/"&"/'; \
		echo "},"; \
	done >$@.tmp && mv $@.tmp $@

keymoot_SOURCES = \
	cli/agent.c \
	cli/agent.h \
	cli/agent_answer.c \
	cli/agent_http.c \
	cli/agent_kv.c \
	cli/agent_mariadb.c \
	cli/agent_request.c \
	cli/agent_request.h \
	cli/agent_transit.c \
	cli/alerts.c \
	cli/approval.c \
	cli/audit_checkpoint.c \
	cli/audit_cluster.c \
	cli/audit_cluster.h \
	cli/audit_cursor.c \
	cli/audit_cursor.h \
	cli/audit_export.c \
	cli/audit_file.c \
	cli/audit_file.h \
	cli/audit_search.c \
	cli/audit_stream.c \
	cli/audit_stream.h \
	cli/audit_summary.c \
	cli/audit_summary.h \
	cli/audit_tail.c \
	cli/audit_text.c \
	cli/audit_text.h \
	cli/audit_verify.c \
	cli/backup.c \
	cli/cli.h \
	cli/cluster.c \
	cli/cluster.h \
	cli/cluster_add.c \
	cli/cluster_create.c \
	cli/cluster_init.c \
	cli/cluster_invite.c \
	cli/cluster_join.c \
	cli/cluster_metrics.c \
	cli/cluster_remove.c \
	cli/cluster_role.c \
	cli/cluster_set.c \
	cli/cluster_status.c \
	cli/cluster_status.h \
	cli/cluster_transfer.c \
	cli/cluster_upgrade.c \
	cli/commands.def \
	cli/console.c \
	cli/console.h \
	cli/console_audit.c \
	cli/console_command.c \
	cli/console_http.c \
	cli/console_keys.c \
	cli/console_sources.c \
	cli/credentials.c \
	cli/credentials.h \
	cli/custodian.c \
	cli/custodian.h \
	cli/daemon.c \
	cli/daemon.h \
	cli/diff.c \
	cli/diff.h \
	cli/doctor.c \
	cli/doctor.h \
	cli/doctor_cluster.c \
	cli/doctor_local.c \
	cli/doctor_probe.c \
	cli/doctor_zones.c \
	cli/drill.c \
	cli/drill.def \
	cli/drill.h \
	cli/drill_command.c \
	cli/drill_fault.c \
	cli/drill_load.c \
	cli/drill_load.h \
	cli/drill_measure.c \
	cli/drill_options.c \
	cli/drill_page.c \
	cli/drill_report.c \
	cli/drill_report.h \
	cli/drill_restore.c \
	cli/drill_targets.c \
	cli/enroll.c \
	cli/envelope.c \
	cli/envelope_format.c \
	cli/envelope_format.h \
	cli/envelope_inspect.c \
	cli/envelope_io.c \
	cli/envelope_io.h \
	cli/envelope_key.c \
	cli/envelope_key.h \
	cli/envelope_rewrap.c \
	cli/exec.c \
	cli/hsm.c \
	cli/hsm_adopt.c \
	cli/hsm_objects.c \
	cli/hsm_objects.h \
	cli/hsm_orphans.c \
	cli/hsm_retire.c \
	cli/identity.c \
	cli/identity.h \
	cli/identity_invite.c \
	cli/identity_list.c \
	cli/identity_revoke.c \
	cli/invitation.c \
	cli/invitation.h \
	cli/key.c \
	cli/key.h \
	cli/key_create.c \
	cli/key_csr.c \
	cli/key_destroy.c \
	cli/key_file.c \
	cli/key_file.h \
	cli/key_import.c \
	cli/key_list.c \
	cli/key_request.c \
	cli/key_request.h \
	cli/key_restore.c \
	cli/key_rotate.c \
	cli/key_show.c \
	cli/key_state.c \
	cli/key_template.c \
	cli/key_template.h \
	cli/key_uri.c \
	cli/load.c \
	cli/load.h \
	cli/local_http.c \
	cli/local_http.h \
	cli/login.c \
	cli/login.h \
	cli/main.c \
	cli/master_key.c \
	cli/master_key_protect.c \
	cli/metrics.c \
	cli/metrics.h \
	cli/options.c \
	cli/output.c \
	cli/pin.c \
	cli/pin.h \
	cli/pki.c \
	cli/pki.h \
	cli/pki_csr.c \
	cli/pki_init.c \
	cli/pki_install.c \
	cli/pki_issue.c \
	cli/pki_master_key.c \
	cli/pki_request.c \
	cli/pki_show.c \
	cli/policy_apply.c \
	cli/policy_check.c \
	cli/policy_explain.c \
	cli/policy_fetch.h \
	cli/policy_file.h \
	cli/policy_show.c \
	cli/progress.c \
	cli/progress.h \
	cli/renew.c \
	cli/restore.c \
	cli/secret.c \
	cli/secret.h \
	cli/secret_command.c \
	cli/secret_command.h \
	cli/secret_get.c \
	cli/secret_history.c \
	cli/secret_list.c \
	cli/secret_put.c \
	cli/server_list.c \
	cli/server_list.h \
	cli/setup.c \
	cli/setup.h \
	cli/setup_start.c \
	cli/token_create.c \
	cli/token_delete.c \
	cli/token_list.c \
	cli/token_reset_pin.c \
	cli/token_set.c \
	cli/wrapped_key.h \
	cli/token_unlock.c
