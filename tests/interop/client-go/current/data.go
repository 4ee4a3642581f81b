package main

import (
	"context"
	"fmt"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

func connect(ctx context.Context, address, keyspace string) cluster {
	client, err := txnkv.NewClient([]string{address}, txnkv.WithAPIVersion(kvrpcpb.APIVersion_V2), txnkv.WithKeyspace(keyspace))
	must(err, "connect to the keyspace "+keyspace)
	return cluster{client, ctx}
}

// write starts a transaction that gives the keys a and z a value.
func (c cluster) write(value string) *transaction.KVTxn {
	txn, err := c.Begin()
	must(err, "begin")
	for _, key := range []string{"a", "z"} {
		must(txn.Set([]byte(key), []byte(value)), "set")
	}
	return txn
}

// holds checks all keys of the keyspace at a timestamp.
func (c cluster) holds(ts uint64, want, what string) {
	pairs, err := c.GetSnapshot(ts).Iter(nil, nil)
	must(err, what)
	defer pairs.Close()
	got := ""
	for ; pairs.Valid(); must(pairs.Next(), what) {
		got += fmt.Sprintf("%s=%s ", pairs.Key(), pairs.Value())
	}
	expect(got == want, what, got)
}

// transactions commits with each protocol, while another keyspace has the same keys.
func transactions(ctx context.Context, address string) {
	one, two := connect(ctx, address, "one"), connect(ctx, address, "two")
	must(two.write("other").Commit(ctx), "commit in the other keyspace")
	before := ""
	for _, protocol := range []string{"2pc", "async", "1pc", "pessimistic"} {
		txn, loser := one.write(protocol), one.write("loser")
		txn.SetEnableAsyncCommit(protocol == "async")
		txn.SetEnable1PC(protocol == "1pc")
		if protocol == "pessimistic" {
			txn = one.begin("a")
			must(one.lock(txn, "z", exclusive, kv.LockAlwaysWait), "lock")
			must(txn.Set([]byte("a"), []byte(protocol)), "set")
			must(txn.Set([]byte("z"), []byte(protocol)), "set")
		}
		must(txn.Commit(ctx), protocol)
		one.holds(txn.StartTS(), before, "the snapshot before "+protocol)
		before = fmt.Sprintf("a=%s z=%[1]s ", protocol)
		one.holds(one.now(), before, "the snapshot after "+protocol)
		err := loser.Commit(ctx)
		expect(tikverr.IsErrWriteConflict(err), "a conflict with "+protocol, err)
	}
	two.holds(two.now(), "a=other z=other ", "the other keyspace")
	must(one.Close(), "close")
	must(two.Close(), "close")
}

func rawCalls(ctx context.Context, address string) {
	client, err := rawkv.NewClientWithOpts(ctx, []string{address}, rawkv.WithAPIVersion(kvrpcpb.APIVersion_V2), rawkv.WithKeyspace("one"))
	must(err, "connect")
	client.SetAtomicForCAS(true)
	a, b, c := []byte("a"), []byte("b"), []byte("c")
	must(client.BatchPut(ctx, [][]byte{a, b}, [][]byte{a, b}), "put a batch")
	must(client.PutWithTTL(ctx, c, c, 1000), "put with a TTL")
	ttl, err := client.GetKeyTTL(ctx, c)
	must(err, "get a TTL")
	expect(ttl != nil && *ttl > 800 && *ttl <= 1000, "the TTL", ttl)
	for _, wins := range []bool{true, false} {
		_, swapped, err := client.CompareAndSwap(ctx, a, a, []byte("swapped"))
		must(err, "compare and swap")
		expect(swapped == wins, "only the first swap succeeds", swapped)
	}
	must(client.Delete(ctx, b), "delete")
	keys, values, err := client.Scan(ctx, a, []byte("z"), 10)
	must(err, "scan")
	got := fmt.Sprintf("%s %s", keys, values)
	expect(got == "[a c] [swapped c]", "the raw pairs", got)
	must(client.Close(), "close")
}
