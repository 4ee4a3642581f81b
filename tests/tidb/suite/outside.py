"""Recognises statements that name an address outside the cluster. They are never sent."""

import re

ADDRESSES = re.compile(
    r"""
      \w://                                   # S3, GCS, HTTP and any other URL
    | cloud_storage_uri
    | \b\d{1,3}(\.\d{1,3}){3}:\d+             # a host and a port
    | \bdc=\w                                 # an LDAP entry
    | authentication_ldap_\w+_server_(host|port)
    | ^(backup|restore)\s
    """,
    re.IGNORECASE | re.VERBOSE,
)

# For each file, the statements that only inspect or remove what the omitted ones create.
DEPENDENTS = {
    "executor/simple": re.compile(r"'bob2?'"),
}


def is_left_out(file: str, sql: str) -> bool:
    dependents = DEPENDENTS.get(file)
    return bool(ADDRESSES.search(sql) or (dependents and dependents.search(sql)))
