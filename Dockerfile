# This file is untested. docs/deployment.md explains how to run the image.
FROM rust:1.100-trixie AS rust

FROM gcc:16-trixie AS build
ENV RUSTUP_HOME=/usr/local/rustup CARGO_HOME=/usr/local/cargo PATH=/usr/local/cargo/bin:$PATH
COPY --from=rust /usr/local/rustup /usr/local/rustup
COPY --from=rust /usr/local/cargo /usr/local/cargo
RUN apt-get update && apt-get install -y --no-install-recommends clang libclang-dev
WORKDIR /source
COPY . .
RUN RUSTFLAGS="$(scripts/cpu-flags.sh)" cargo install --locked --path . --profile dist --root /install

FROM debian:trixie-slim
# The certificates are for backups to S3.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 10001 --user-group --home-dir /var/lib/basalt --shell /usr/sbin/nologin basalt \
    && install -d -o basalt -g basalt /var/lib/basalt
# Debian's C++ runtime is older than GCC 16's.
COPY --from=build /usr/local/lib64/libstdc++.so.6 /usr/local/lib64/libgcc_s.so.1 /usr/local/lib64/
ENV LD_LIBRARY_PATH=/usr/local/lib64
COPY --from=build /install/bin/basalt /usr/local/bin/basalt
USER 10001:10001
WORKDIR /var/lib/basalt
VOLUME /var/lib/basalt
EXPOSE 2379 20160 20180
ENTRYPOINT ["basalt"]
CMD ["--help"]
