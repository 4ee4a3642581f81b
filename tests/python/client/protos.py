"""The protocol's messages and stubs, made of the project's `.proto` files when this module is imported."""

import importlib
import os
import sys
import tempfile
from pathlib import Path

from grpc_tools import protoc

PROTOS = Path(__file__).parents[3] / "proto" / "protos"


def _load(names: "list[str]") -> list:
    """Compiles all files into a folder that is gone again once the modules are loaded."""
    with tempfile.TemporaryDirectory() as folder:
        outputs = [f"--python_out={folder}", f"--grpc_python_out={folder}"]
        files = sorted(os.fspath(path) for path in PROTOS.glob("*.proto"))
        if protoc.main(["protoc", f"-I{PROTOS}", *outputs, *files]) != 0:
            raise RuntimeError(f"protoc does not take the files of {PROTOS}")
        sys.path.insert(0, folder)
        try:
            return [importlib.import_module(name) for name in names]
        finally:
            sys.path.remove(folder)


cdc, logbackup, groups, kv, tikv, errorpb, metapb, pdpb, deadlock, health, sst, *_more = _load(
    [
        "cdcpb_pb2",
        "logbackup_pb2",
        "resource_manager_pb2",
        "kvrpcpb_pb2",
        "tikvpb_pb2",
        "errorpb_pb2",
        "metapb_pb2",
        "pdpb_pb2",
        "deadlock_pb2",
        "health_pb2",
        "import_sstpb_pb2",
        "backup_pb2",
        "encryptionpb_pb2",
        "etcdserverpb_pb2",
        "etcdserverpb_pb2_grpc",
        "import_sstpb_pb2_grpc",
        "tikvpb_pb2_grpc",
        "pdpb_pb2_grpc",
        "health_pb2_grpc",
        "resource_usage_agent_pb2",
        "resource_usage_agent_pb2_grpc",
        "basalt_pb2",
        "basalt_pb2_grpc",
    ]
)
backup, encryptionpb, etcd, _etcd_stubs, _sst_stubs, _tikv_stubs, _pd_stubs, _health_stubs, *_more = _more
metering, _metering_stubs, basalt, _basalt_stubs = _more
MirrorStub = _basalt_stubs.MirrorStub
MeteringStub = _metering_stubs.ResourceMeteringPubSubStub
EtcdStub = _etcd_stubs.KVStub
ImportStub = _sst_stubs.ImportSSTStub
TikvStub = _tikv_stubs.TikvStub
PdStub = _pd_stubs.PDStub
HealthStub = _health_stubs.HealthStub

METHODS = tikv.DESCRIPTOR.services_by_name["Tikv"].methods
"""The methods of `tikvpb.Tikv`, in the order of the protocol."""
