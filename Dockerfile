# This file is untested. docs/deployment.md explains how to run the image.
FROM rust:1.95-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends clang libclang-dev
WORKDIR /source
COPY . .
RUN RUSTFLAGS="$(scripts/cpu-flags.sh)" cargo install --locked --path . --profile dist --root /install

FROM debian:bookworm-slim
# The certificates are for backups to S3.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 10001 --user-group --home-dir /var/lib/basalt --shell /usr/sbin/nologin basalt \
    && install -d -o basalt -g basalt /var/lib/basalt
COPY --from=build /install/bin/basalt /usr/local/bin/basalt
USER 10001:10001
WORKDIR /var/lib/basalt
VOLUME /var/lib/basalt
EXPOSE 2379 20160 20180
ENTRYPOINT ["basalt"]
CMD ["--help"]
