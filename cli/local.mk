# SPDX-License-Identifier: Apache-2.0
# The operator's command: one file for each row of commands.def.
bin_PROGRAMS += keymoot
keymoot_SOURCES = \
	cli/cli.h cli/commands.def cli/main.c cli/options.c cli/table.c cli/file.c cli/file.h \
	cli/daemon.c cli/daemon.h cli/hsm.c cli/hsm_retire.c \
	cli/pki.c cli/pki.h cli/pki_init.c cli/pki_issue.c cli/pki_master_key.c cli/pki_show.c \
	cli/cluster.c cli/cluster.h cli/cluster_init.c cli/cluster_status.c cli/cluster_add.c cli/cluster_remove.c cli/token_list.c cli/token_set.c \
	cli/hsm_adopt.c cli/hsm_objects.c cli/hsm_objects.h cli/hsm_orphans.c \
	cli/key.c cli/key.h cli/key_list.c cli/key_state.c cli/master_key.c \
	cli/drill.c cli/drill.h cli/drill.def cli/drill_load.c cli/drill_report.c cli/load.c cli/load.h
keymoot_SOURCES += cli/cluster_role.c cli/cluster_upgrade.c cli/backup.c cli/custodian.c cli/custodian.h cli/restore.c
keymoot_CFLAGS = $(AM_CFLAGS) $(SMARTCOLS_CFLAGS) -DKM_MODULE_FILE='"$(pkglibdir)/keymoot-pkcs11.so"'
keymoot_LDADD = server/libkmserver.la common/libkmcommon.la $(CRYPTO_LIBS) $(PROTOBUFC_LIBS) $(SMARTCOLS_LIBS) $(GFSHARE_LIBS) -lpthread -ldl
EXTRA_DIST += conf/client.conf docs/backup.md docs/cli.md docs/master-key.md docs/upgrade.md
