# SPDX-License-Identifier: Apache-2.0
# The manual pages. docs/man/generate fills them from --help and the sample configurations.
man_MANS = docs/man/keymoot-client.conf.5 docs/man/keymoot-pkcs11.7
if TOOLS
man_MANS += docs/man/keymoot.1 docs/man/keymoot-backup.conf.5
endif
if SERVER
man_MANS += docs/man/keymootd.8 docs/man/keymoot-server.conf.5
endif
man_tools = docs/man/generate docs/man/help.awk docs/man/conf.awk docs/man/roff.awk \
	docs/man/table.awk

$(man_MANS): %: %.in $(man_tools) Makefile
	$(AM_V_GEN)$(MKDIR_P) $(@D) && $(srcdir)/docs/man/generate $< >$@.tmp && \
		$(substitute) $@.tmp >$@ && rm $@.tmp
docs/man/keymoot.1: keymoot$(EXEEXT) docs/reference/cli.md
docs/man/keymootd.8: keymootd$(EXEEXT)
docs/man/keymoot-backup.conf.5: conf/backup.conf
docs/man/keymoot-client.conf.5: conf/client.conf
docs/man/keymoot-server.conf.5: conf/server.conf
CLEANFILES += $(man_MANS)
EXTRA_DIST += $(man_MANS:=.in) $(man_tools)

# The manual pages refer to the guides. Each file keeps its path, so that relative links work.
guides = $(patsubst $(srcdir)/%,%,$(wildcard $(addprefix $(srcdir)/, \
	docs/*.md docs/*/*.md docs/images/* conf/*.conf conf/policy/*.yaml \
	contrib/ansible/*.yml contrib/kubernetes/*.yaml contrib/containers/*.yaml \
	contrib/containers/chart/*.* contrib/containers/chart/templates/*)))
nobase_dist_doc_DATA = $(guides) ARCHITECTURE.md CHANGELOG.md CONTRIBUTING.md PROTOCOL.md \
	README.md SECURITY.md common/pkcs11/mech.def contrib/hosts/README.md \
	tests/parts.ini tests/system/cluster/faults.def tests/fuzz/README.md \
	tests/protections/README.md contrib/move-kmip-keys
