//go:build ignore

// scripts/tidb.sh compiles this file together with TiDB's main.go, for the differential test.
//
// Versions after 8.5 push four more date functions down. TiDB 8.5 can already evaluate and encode them, and holds them
// back only by their names. Each gets a second name here, which is on TiDB's list and which no test needs.
// aliases.py has the same pairs.
package main

import _ "unsafe" // For go:linkname.

// The values are of an unexported interface type. They are only copied.
//
//go:linkname functions github.com/pingcap/tidb/pkg/expression.funcs
var functions map[string]interface{ unexported() }

func init() {
	functions["ceiling"] = functions["unix_timestamp"]
	functions["power"] = functions["from_unixtime"]
	functions["period_add"] = functions["str_to_date"]
	functions["period_diff"] = functions["timestampdiff"]
}
