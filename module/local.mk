# SPDX-License-Identifier: Apache-2.0
# keymoot-pkcs11.so. It starts no threads and needs no shared library except libc.
pkglib_LTLIBRARIES += keymoot-pkcs11.la
keymoot_pkcs11_la_SOURCES = module/core/allocator.c module/core/old_glibc.c
keymoot_pkcs11_la_LIBADD = module/libkmmodule.la common/libkmcommon.la $(MODULE_LIBS)
# --exclude-libs names the archives: ALL would also hide the C_* functions in libkmmodule.
keymoot_pkcs11_la_LDFLAGS = $(AM_LDFLAGS) -module -avoid-version -shared \
	-Wl,--wrap=protobuf_c_message_unpack,--wrap=protobuf_c_message_free_unpacked \
	-Wl,--version-script=$(top_srcdir)/module/keymoot-pkcs11.map \
	-Wl,--exclude-libs,libssl.a:libcrypto.a:libprotobuf-c.a -Wl,-z,nodelete -Wl,-z,defs
keymoot_pkcs11_la_DEPENDENCIES = module/libkmmodule.la common/libkmcommon.la \
	module/keymoot-pkcs11.map
EXTRA_DIST += module/keymoot-pkcs11.map

# The objects form a separate library so that the unit tests link the same code.
noinst_LTLIBRARIES += module/libkmmodule.la
module_libkmmodule_la_SOURCES = \
	module/api/attribute.c \
	module/api/derive.c \
	module/api/digest.c \
	module/api/dual.c \
	module/api/encapsulate.c \
	module/api/encrypt.c \
	module/api/event.c \
	module/api/find.c \
	module/api/general.c \
	module/api/guard.h \
	module/api/keygen.c \
	module/api/login.c \
	module/api/message.c \
	module/api/message_sign.c \
	module/api/object.c \
	module/api/parallel.c \
	module/api/random.c \
	module/api/session.c \
	module/api/shared.h \
	module/api/sign.c \
	module/api/slot.c \
	module/api/state.c \
	module/api/text.h \
	module/api/verify.c \
	module/api/wrap.c \
	module/core/buffer.c \
	module/core/buffer.h \
	module/core/bulk.c \
	module/core/bulk.h \
	module/core/cached_object.c \
	module/core/cached_object.h \
	module/core/cancellation.h \
	module/core/check.h \
	module/core/cipher.c \
	module/core/cipher.h \
	module/core/fixed_object.c \
	module/core/fixed_object.h \
	module/core/handle.c \
	module/core/handle.h \
	module/core/key_creation.c \
	module/core/key_creation.h \
	module/core/listing.c \
	module/core/listing.h \
	module/core/local.c \
	module/core/local.h \
	module/core/lock.c \
	module/core/lock.h \
	module/core/mechanism.c \
	module/core/mechanism.h \
	module/core/message_param.c \
	module/core/message_param.h \
	module/core/new_template.c \
	module/core/new_template.h \
	module/core/operation.c \
	module/core/operation.h \
	module/core/operation_init.c \
	module/core/operation_init.h \
	module/core/process.c \
	module/core/process.h \
	module/core/remote.c \
	module/core/remote.h \
	module/core/session_object.c \
	module/core/session_object.h \
	module/core/supported_mechanisms.c \
	module/core/supported_mechanisms.h \
	module/core/token_list.c \
	module/core/token_list.h \
	module/core/token_table.c \
	module/core/token_table.h
