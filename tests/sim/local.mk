# SPDX-License-Identifier: Apache-2.0
# The simulator, which runs whole clusters deterministically in one process.
check_PROGRAMS += tests/sim/sim
dist_check_SCRIPTS += tests/sim/no-mutants-installed
TESTS += tests/sim/no-mutants-installed

# The simulator has its own copy of server/raft, the only one that contains the mutants
# (server/raft/mutant.h). --wrap gives the real storage layer simulated files and clocks.
tests_sim_sim_SOURCES = tests/sim/check.c tests/sim/client.c tests/sim/client.h \
	tests/sim/service.c tests/sim/disk.c tests/sim/env.c tests/sim/fault.c tests/sim/fault.h \
	tests/sim/scenario.c tests/sim/files.c tests/sim/directory.c tests/sim/net.c \
	tests/sim/mutants.def tests/sim/server.c tests/sim/sim.c tests/sim/sim.h \
	tests/sim/libraft_internals.c tests/sim/mutant.h $(server_raft_sources)
tests_sim_sim_CPPFLAGS = $(AM_CPPFLAGS) -include tests/sim/mutant.h
tests_sim_sim_LDFLAGS = $(AM_LDFLAGS) \
	-Wl,--wrap=open,--wrap=openat,--wrap=close,--wrap=read,--wrap=write \
	-Wl,--wrap=pread,--wrap=pwrite,--wrap=ftruncate \
	-Wl,--wrap=fsync,--wrap=fdatasync,--wrap=faccessat,--wrap=renameat,--wrap=flock \
	-Wl,--wrap=clock_gettime,--wrap=_exit,--wrap=km_crc32c
tests_sim_sim_LDADD = $(unit_libs)
