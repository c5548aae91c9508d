# SPDX-License-Identifier: Apache-2.0
# Builds keymoot from source on any machine with Docker or Podman; see docs/guides/install.md.
#
#     docker build -t keymoot . && docker run -it --rm keymoot     the quickstart, and a shell
#     docker build -t keymoot-server --target server .             a server
#     docker build -t keymoot-tools --target tools .               the command and the module

# This image is Debian with GCC 16.
ARG BASE=docker.io/library/gcc:16

FROM $BASE AS build
WORKDIR /src

# The packages have a layer of their own, which a change of the source does not invalidate.
COPY contrib/install-deps contrib/
RUN contrib/install-deps build softhsm images

COPY . .
ARG CFLAGS
RUN contrib/build build

# contrib/build-images decides what the two small images contain.
FROM build AS unpacked
RUN contrib/build-images --from build /images && \
    umoci raw unpack --rootless --image /images:keymoot-server /server && \
    umoci raw unpack --rootless --image /images:keymoot-tools /tools && \
    chown 65532:65532 /server/var/lib/keymoot /server/etc/keymoot/* /server/srv/*/*

FROM scratch AS server
COPY --from=unpacked /server /
USER 65532:65532
ENV PATH=/usr/sbin:/usr/bin
WORKDIR /var/lib/keymoot
EXPOSE 7000 7001
CMD ["keymootd", "--config", "/var/lib/keymoot/server.conf"]

FROM scratch AS tools
COPY --from=unpacked /tools /
USER 65532:65532
ENV PATH=/usr/sbin:/usr/bin
CMD ["keymoot", "--help"]

# The last stage is the default.
FROM build AS quickstart
CMD ["sh", "-c", "contrib/quickstart --no-build && exec bash"]
