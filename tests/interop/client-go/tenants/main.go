// Command tenants acts as one user of a cluster with authorization, in one keyspace. It prints "ok", or exits with 1 at
// the first wrong response.
//
//	tenants PD_ADDRESS ACTION KEYSPACE CA CERT KEY
//
// The actions are:
//
//	open       creates the accounts of a bank, and a raw key
//	bank       transfers money with every kind of commit, and abandons two transactions
//	audit      checks the bank's books, and the raw key
//	read-only  expects a refusal of every write
//	refused    expects a refusal of every read and write
package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"basalt/tests/interop/client-go/internal/check"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/pingcap/log"
	"github.com/tikv/client-go/v2/config"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
)

const timeout = 2 * time.Minute

var rawKey = []byte("owner")

// tenant holds the clients of one user.
type tenant struct {
	ctx      context.Context
	txn      *txnkv.Client
	raw      *rawkv.Client
	keyspace string
}

func main() {
	if len(os.Args) != 7 {
		check.Fail("usage: tenants PD_ADDRESS ACTION KEYSPACE CA CERT KEY")
	}
	logger, properties, err := log.InitLogger(&log.Config{Level: "error"})
	check.Must(err, "a logger")
	log.ReplaceGlobals(logger, properties)
	pd, action, keyspace := os.Args[1:2], os.Args[2], os.Args[3]
	security := config.NewSecurity(os.Args[4], os.Args[5], os.Args[6], nil)
	config.UpdateGlobal(func(global *config.Config) { global.Security = security })

	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	txn, err := txnkv.NewClient(pd, txnkv.WithAPIVersion(kvrpcpb.APIVersion_V2), txnkv.WithKeyspace(keyspace))
	check.Must(err, "a transactional client")
	raw, err := rawkv.NewClientWithOpts(ctx, pd,
		rawkv.WithAPIVersion(kvrpcpb.APIVersion_V2), rawkv.WithKeyspace(keyspace), rawkv.WithSecurity(security))
	check.Must(err, "a raw client")
	t := &tenant{ctx, txn, raw, keyspace}
	switch action {
	case "open":
		t.open()
	case "bank":
		t.bank()
	case "audit":
		t.audit()
	case "read-only":
		expectRefusals(t.writes())
	case "refused":
		expectRefusals(t.reads())
		expectRefusals(t.writes())
	default:
		check.Fail("unknown action %q", action)
	}
	fmt.Println("ok")
}
