# An image with the names and paths of the official etcd image. It has the static binary and CA certificates, and no shell.
#
#   packaging/dist build amd64
#   docker build -f packaging/Dockerfile -t mainstay target/dist/image
FROM scratch
ARG TARGETARCH
COPY ${TARGETARCH}/ /
LABEL org.opencontainers.image.title="Mainstay" org.opencontainers.image.licenses="Apache-2.0"
ENV PATH=/usr/local/bin SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt
WORKDIR /var/lib/etcd
EXPOSE 2379 2380
CMD ["/usr/local/bin/etcd"]
