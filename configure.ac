dnl SPDX-License-Identifier: Apache-2.0
AC_PREREQ([2.71])
AC_INIT([keymoot], [0.1.0-rc2])
AC_CONFIG_SRCDIR([module/keymoot-pkcs11.map])
AC_CONFIG_AUX_DIR([build-aux])
AC_CONFIG_MACRO_DIR([m4])
AC_CONFIG_HEADERS([config.h])
AM_INIT_AUTOMAKE([1.16 foreign subdir-objects dist-xz no-dist-gzip tar-ustar
                  -Wall -Wno-portability])
AM_SILENT_RULES([yes])
AC_PROG_CC
AC_USE_SYSTEM_EXTENSIONS

dnl The code is C23. The fuzzers need Clang, and cross compilers appear later than native ones.
AS_IF([test "$cross_compiling" = yes], [oldest_gcc=15], [oldest_gcc=16])
AC_MSG_CHECKING([whether $CC is GCC $oldest_gcc or Clang 19, or later])
AC_COMPILE_IFELSE([AC_LANG_SOURCE([[
#if __clang_major__ < 19 && __GNUC__ < $oldest_gcc
#error too old
#endif
int is_recent;]])],
  [AC_MSG_RESULT([yes])],
  [AC_MSG_RESULT([no])
   AC_MSG_ERROR([$CC is too old; set CC to GCC $oldest_gcc or later, or run contrib/install-gcc])])

AM_PROG_AR
LT_INIT([disable-static pic-only])
AC_PROG_MKDIR_P
PKG_PROG_PKG_CONFIG
AC_CHECK_PROG([PROTOC_C], [protoc-c], [protoc-c])
AS_IF([test -z "$PROTOC_C"], [AC_MSG_ERROR([protoc-c not found: install protobuf-c-compiler])])

AC_ARG_ENABLE([server],
  [AS_HELP_STRING([--disable-server], [build only the module])], [], [enable_server=yes])
AC_ARG_ENABLE([tools],
  [AS_HELP_STRING([--enable-tools], [with --disable-server, also build the keymoot command])],
  [], [enable_tools=$enable_server])
AS_IF([test "$enable_server" != no && test "$enable_tools" = no],
  [AC_MSG_ERROR([a server needs the keymoot command; for the module alone, use --disable-server])])
AM_CONDITIONAL([SERVER], [test "$enable_server" != no])
AM_CONDITIONAL([TOOLS], [test "$enable_tools" != no])

dnl The servers link shared libraries. The module links its own copies; see --with-openssl.
PKG_CHECK_MODULES([CRYPTO], [libcrypto >= 3.0 libssl >= 3.0])
PKG_CHECK_MODULES([PROTOBUFC], [libprotobuf-c >= 1.4])
AC_CHECK_HEADER([uthash.h], [], [AC_MSG_ERROR([uthash.h not found: install uthash-dev])])

AM_COND_IF([SERVER], [
  PKG_CHECK_MODULES([RAFT], [raft >= 0.22.0 raft <= 0.22.1], [],
    [AC_MSG_ERROR([libraft 0.22.0 or 0.22.1 is required: $RAFT_PKG_ERRORS
keymoot uses private fields of libraft and works around its bugs, so an untested version could
corrupt the replicated log. Run contrib/install-deps, or see docs/guides/install.md. To support
another version, see server/raft/libraft_internals.h. For clients, use --disable-server.])])
  dnl Those fields move between releases that have the same soname, so prefer the static library.
  PKG_CHECK_VAR([RAFT_LIBDIR], [raft], [libdir])
  AS_IF([test -f "$RAFT_LIBDIR/libraft.a"], [RAFT_LIBS=$RAFT_LIBDIR/libraft.a])
  PKG_CHECK_MODULES([UV], [libuv >= 1.44])
  dnl nng ships no pkg-config file.
  AC_CHECK_HEADER([nng/nng.h], [], [AC_MSG_ERROR([nng/nng.h not found: install libnng-dev])])
  AC_CHECK_LIB([nng], [nng_stream_listener_alloc], [AC_SUBST([NNG_LIBS], [-lnng])],
    [AC_MSG_ERROR([libnng 1.5 or later not found: install libnng-dev])])
  PKG_CHECK_MODULES([CURL], [libcurl >= 7.85])
  PKG_CHECK_MODULES([SQLITE], [sqlite3 >= 3.40])])

AM_COND_IF([TOOLS], [
  PKG_CHECK_MODULES([MICROHTTPD], [libmicrohttpd >= 0.9.75])
  PKG_CHECK_MODULES([GNUTLS], [gnutls >= 3.7])
  PKG_CHECK_MODULES([SYSTEMD], [libsystemd])
  PKG_CHECK_MODULES([SECCOMP], [libseccomp >= 2.5])
  PKG_CHECK_MODULES([SMARTCOLS], [smartcols])
  PKG_CHECK_MODULES([GFSHARE], [libgfshare])
  PKG_CHECK_MODULES([SODIUM], [libsodium >= 1.0.18])
  PKG_CHECK_MODULES([JANSSON], [jansson >= 2.14])
  PKG_CHECK_MODULES([JOSE], [jose >= 11])
  PKG_CHECK_MODULES([NGHTTP2], [libnghttp2 >= 1.43])
  PKG_CHECK_MODULES([YAML], [yaml-0.1 >= 0.2.5])
  AC_CHECK_LIB([unistring], [u8_casefold], [AC_SUBST([UNISTRING_LIBS], [-lunistring])],
    [AC_MSG_ERROR([libunistring not found])])
  PKG_CHECK_MODULES([ZSTD], [libzstd >= 1.5])])

dnl Needed only by the unit tests.
PKG_CHECK_MODULES([CMOCKA], [cmocka >= 1.1.5], [have_test_libs=yes], [have_test_libs=no])
AM_CONDITIONAL([HAVE_TEST_LIBS], [test "$have_test_libs" = yes])

AC_ARG_WITH([openssl],
  [AS_HELP_STRING([--with-openssl=static|shared],
    [link OpenSSL and protobuf-c into the module statically (default), or use shared libraries])],
  [], [with_openssl=static])
AS_CASE([$with_openssl],
  [static], [
    libssl_a=`$CC -print-file-name=libssl.a`
    libcrypto_a=`$CC -print-file-name=libcrypto.a`
    libprotobuf_c_a=`$CC -print-file-name=libprotobuf-c.a`
    for a in "$libssl_a" "$libcrypto_a" "$libprotobuf_c_a"; do
      AS_IF([test ! -f "$a"],
        [AC_MSG_ERROR([static library not found: $a (or use --with-openssl=shared)])])
    done
    MODULE_LIBS="$libssl_a $libcrypto_a $libprotobuf_c_a"
    dnl Debian 13's static libcrypto also needs these
    AS_IF([$NM "$libcrypto_a" 2>/dev/null | grep -q 'U inflateInit'],
      [MODULE_LIBS="$MODULE_LIBS -lz"])
    AS_IF([$NM "$libcrypto_a" 2>/dev/null | grep -q 'U ZSTD_compress'],
      [MODULE_LIBS="$MODULE_LIBS -lzstd"])],
  [shared], [MODULE_LIBS="$CRYPTO_LIBS $PROTOBUFC_LIBS"],
  [AC_MSG_ERROR([--with-openssl takes static or shared, not $with_openssl])])
AC_SUBST([MODULE_LIBS])

dnl `keymoot console` reads this file when it starts, so the build does not need it.
AC_ARG_WITH([chart-js],
  [AS_HELP_STRING([--with-chart-js=FILE],
    [Chart.js 3 or later for the console (default: /usr/share/javascript/chart.js/chart.min.js)])],
  [], [with_chart_js=/usr/share/javascript/chart.js/chart.min.js])
AS_CASE([$with_chart_js], [/*], [], [AC_MSG_ERROR([--with-chart-js takes an absolute path])])
AC_SUBST([CHART_JS], [$with_chart_js])

AC_ARG_ENABLE([sanitize],
  [AS_HELP_STRING([--enable-sanitize=address|thread], [build with ASan and UBSan, or with TSan])],
  [], [enable_sanitize=no])
SANITIZE=
AS_CASE([$enable_sanitize],
  [no], [],
  [yes|address], [
    SANITIZE="-fsanitize=address,undefined -fno-sanitize-recover=undefined"
    SANITIZE="$SANITIZE -fno-omit-frame-pointer"],
  [thread], [SANITIZE="-fsanitize=thread -fno-omit-frame-pointer"],
  [AC_MSG_ERROR([--enable-sanitize takes address or thread])])
AC_SUBST([SANITIZE])
AM_CONDITIONAL([SANITIZED], [test -n "$SANITIZE"])

AC_ARG_ENABLE([werror], [AS_HELP_STRING([--enable-werror], [treat warnings as errors])],
  [], [enable_werror=no])
HARDEN="-O2 -g -std=gnu23 -Wall -Wextra -Wshadow -Wstrict-prototypes -Wmissing-prototypes"
HARDEN="$HARDEN -Wvla -Wformat=2 -fstack-protector-strong -fno-strict-aliasing"
AS_IF([test "$enable_werror" = yes], [HARDEN="$HARDEN -Werror"])
AS_IF([test -z "$SANITIZE"],
  [HARDEN="$HARDEN -U_FORTIFY_SOURCE -D_FORTIFY_SOURCE=2 -fstack-clash-protection"])
AS_CASE([$host_cpu], [x86_64], [HARDEN="$HARDEN -fcf-protection"])
AC_SUBST([HARDEN])
AC_SUBST([HARDEN_LDFLAGS], ["-Wl,-z,relro -Wl,-z,now -Wl,-z,noexecstack"])

AC_ARG_ENABLE([precompiled-headers],
  [AS_HELP_STRING([--enable-precompiled-headers], [build faster with GCC; not for ccache])],
  [], [enable_precompiled_headers=no])
AC_CHECK_DECL([__clang__], [enable_precompiled_headers=no])
AM_CONDITIONAL([PRECOMPILED], [test "$enable_precompiled_headers" = yes])

AC_CONFIG_FILES([Makefile])
AC_OUTPUT
