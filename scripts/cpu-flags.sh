#!/bin/sh
# cpu-flags.sh: prints rustc's flags for the CPU features that a shipped binary requires on this architecture.
#
# RocksDB computes checksums in software unless it is compiled for these instructions.
case $(uname -m) in
  x86_64) echo "-Ctarget-cpu=x86-64-v2 -Ctarget-feature=+pclmulqdq" ;;
  aarch64) echo "-Ctarget-feature=+crc,+aes" ;;
esac
