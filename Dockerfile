# Builds the image from a plain checkout. You need Docker with BuildKit, Podman or Buildah, but no Rust toolchain.
#
#   docker build -t mainstay .
#
# The first stage runs the script that builds our releases, so the image has the same files as a released one.
FROM docker.io/library/rust:1-slim-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends jq
WORKDIR /source
COPY . .
ARG TARGETARCH
# The checkout's history isn't copied. To have `etcd --version` show the commit, pass it in this argument.
ARG MAINSTAY_GIT_SHA="Not provided"
RUN --mount=type=cache,target=/usr/local/cargo/registry,sharing=locked \
    --mount=type=cache,target=/source/target,sharing=locked \
    DIST_DIR=/dist DIST_MAINTAINER="Local build <root@localhost>" packaging/dist build "$TARGETARCH"

# Apart from the source of the files, this stage is packaging/Dockerfile. A test keeps the two the same.
FROM scratch
ARG TARGETARCH
COPY --from=build /dist/image/${TARGETARCH}/ /
LABEL org.opencontainers.image.title="Mainstay" org.opencontainers.image.licenses="Apache-2.0"
ENV PATH=/usr/local/bin SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt
WORKDIR /var/lib/etcd
EXPOSE 2379 2380
CMD ["/usr/local/bin/etcd"]
