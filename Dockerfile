# Builds a minimal image around the static mokv binary. If base images cannot be pulled, use `make container`.

# The binary includes the builder's C library. Bookworm has the glibc that mökv is tested with.
ARG BUILDER=rust:1.95-slim-bookworm
ARG BASE=scratch

# Run the compiler on the build platform and cross-compile for the target platform. The default is for the legacy
# builder. Do not move it to an ARG, which would replace the value that BuildKit provides.
FROM --platform=${BUILDPLATFORM:-linux/amd64} ${BUILDER} AS build
ARG TARGETARCH
# Rust target triple. If empty, the target is derived from TARGETARCH.
ARG TARGET=""
# Git commit hash that `mokv version` reports.
ARG REVISION=""
# If not empty, the build uses profile-guided optimisation. It then cannot cross-compile.
ARG GUIDED=""
WORKDIR /src
COPY . .
RUN MOKV_COMMIT="$REVISION" MOKV_INSTALL_COMPILER=1 sh deploy/compile ${GUIDED:+--guided} "${TARGET:-${TARGETARCH:-amd64}}" /mokv && \
    mkdir /data /links && ln -s /mokv /links/etcd

FROM ${BASE}
ARG VERSION=0.1.0
ARG REVISION=""
LABEL org.opencontainers.image.title="mökv" \
      org.opencontainers.image.description="A distributed, strongly consistent, in-memory key-value store" \
      org.opencontainers.image.licenses="MIT AND LGPL-2.1-or-later" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"
COPY --from=build /mokv /mokv
# Under the name etcd, the binary takes etcd's flags.
COPY --from=build /links/ /usr/local/bin/
ENV PATH=/usr/local/bin:/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin
# Include the root CA certificates, which are needed to upload backups and export traces over HTTPS.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
# Make the runtime user own the data directory, because a new volume inherits the owner of its mount point.
COPY --from=build --chown=65532:65532 /data /var/lib/mokv
# Run as an unprivileged user. A numeric ID works without an /etc/passwd file.
USER 65532:65532
# Expose the ports for gRPC (8400), gossip (8401) and metrics (4000).
EXPOSE 8400 8401/tcp 8401/udp 4000
ENTRYPOINT ["/mokv"]
