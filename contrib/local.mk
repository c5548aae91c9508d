# SPDX-License-Identifier: Apache-2.0
# What `make install` adds to the programs and the module; see docs/reference/install.md.
systemdunitdir = $(prefix)/lib/systemd/system
sysusersdir = $(prefix)/lib/sysusers.d
tmpfilesdir = $(prefix)/lib/tmpfiles.d
p11kitdir = $(datadir)/p11-kit/modules
completiondir = $(datadir)/bash-completion/completions
zshcompletiondir = $(datadir)/zsh/vendor-completions
fishcompletiondir = $(datadir)/fish/vendor_completions.d
examplesdir = $(docdir)/examples
policyexamplesdir = $(examplesdir)/policy
grafanaexamplesdir = $(examplesdir)/grafana
prometheusexamplesdir = $(examplesdir)/prometheus

p11kit_DATA = contrib/keymoot.module
pkgdata_DATA = contrib/openssl.cnf
dist_examples_DATA = conf/backup.conf conf/client.conf conf/server.conf
dist_examples_SCRIPTS = contrib/move-kmip-keys
dist_policyexamples_DATA = conf/policy/kmip.yaml conf/policy/migration.yaml \
	conf/policy/production.yaml conf/policy/starter.yaml conf/policy/workloads.yaml
dist_grafanaexamples_DATA = contrib/grafana/keymoot.json
dist_prometheusexamples_DATA = contrib/prometheus/keymoot.rules.test.yml \
	contrib/prometheus/keymoot.rules.yml contrib/prometheus/prometheus.yml \
	contrib/prometheus/alertmanager.yml

if TOOLS
systemdunit_DATA = contrib/systemd/keymoot-agent.service contrib/systemd/keymoot-backup.service \
	contrib/systemd/keymoot-kmip.service contrib/systemd/keymoot-kms.service \
	contrib/systemd/keymoot-renew.service contrib/systemd/keymoot-siem.service
dist_systemdunit_DATA = contrib/systemd/keymoot-backup.timer contrib/systemd/keymoot-renew.timer \
	contrib/systemd/keymoot-siem.timer
dist_pkglibexec_SCRIPTS = contrib/systemd/scheduled-backup contrib/systemd/ship-audit-log
dist_sysusers_DATA = contrib/systemd/sysusers.d/keymoot-tools.conf
dist_tmpfiles_DATA = contrib/systemd/tmpfiles.d/keymoot-tools.conf
dist_completion_DATA = contrib/completion/keymoot
dist_zshcompletion_DATA = contrib/completion/_keymoot
dist_fishcompletion_DATA = contrib/completion/keymoot.fish
if SERVER
systemdunit_DATA += contrib/systemd/keymootd.service contrib/systemd/keymootd-tpm.service
dist_systemdunit_DATA += contrib/systemd/keymootd-tpm.timer
dist_sysusers_DATA += contrib/systemd/sysusers.d/keymoot-server.conf
dist_tmpfiles_DATA += contrib/systemd/tmpfiles.d/keymoot-server.conf
endif
endif

# A filter that fills in the installation's directories.
substitute = sed -e 's|@bindir[@]|$(bindir)|g' -e 's|@sbindir[@]|$(sbindir)|g' \
	-e 's|@pkglibdir[@]|$(pkglibdir)|g' -e 's|@pkglibexecdir[@]|$(pkglibexecdir)|g' \
	-e 's|@docdir[@]|$(docdir)|g' -e 's|@VERSION[@]|$(VERSION)|g'

substituted = $(systemdunit_DATA) $(p11kit_DATA) $(pkgdata_DATA)
$(substituted): %: %.in Makefile
	$(AM_V_GEN)$(MKDIR_P) $(@D) && $(substitute) $< >$@.tmp && mv $@.tmp $@
CLEANFILES += $(substituted)
EXTRA_DIST += $(substituted:=.in)

EXTRA_DIST += contrib/install-gcc
EXTRA_DIST += contrib/containers
EXTRA_DIST += contrib/build-images contrib/build-packages contrib/debian contrib/install-deps \
	contrib/ansible contrib/build contrib/build-release contrib/kubernetes contrib/release-bom.jq
EXTRA_DIST += .dockerignore Dockerfile contrib/build-tarball contrib/libraries.sh \
	contrib/tarball-install.sh
