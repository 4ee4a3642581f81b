package main

import (
	"context"
	"fmt"

	"basalt/tests/interop/client-go/internal/check"
	"basalt/tests/interop/client-go/internal/txns"

	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/util/codec"
)

const (
	sparePrefix = "spare/"
	spareKeys   = 100
)

var spareStart, spareEnd = []byte(sparePrefix), kv.PrefixNextKey([]byte(sparePrefix))

func (c clients) fill(ctx context.Context) {
	txn, err := txns.Begin(ctx, c.txn)
	check.Must(err, "a transaction")
	var keys [][]byte
	for number := range spareKeys {
		keys = append(keys, fmt.Appendf(nil, "%s%03d", sparePrefix, number))
		check.Must(txn.Set(keys[number], fmt.Append(nil, number)), "buffering a write")
	}
	// A 1PC leaves no locks behind when the program ends.
	txn.SetEnable1PC(true)
	check.Must(txn.Commit(ctx), "writing the spare keys")
	if c.raw != nil {
		check.Must(c.raw.BatchPut(ctx, keys, keys), "writing the raw spare keys")
	}
}

func (c clients) deleteRange(ctx context.Context) {
	_, err := c.txn.DeleteRange(ctx, spareStart, spareEnd, 1)
	check.Must(err, "deleting the spare keys")
	if c.raw != nil {
		check.Must(c.raw.DeleteRange(ctx, spareStart, spareEnd), "deleting the raw spare keys")
	}
}

func (c clients) count(ctx context.Context, wanted int) {
	txn, err := txns.Begin(ctx, c.txn)
	check.Must(err, "a transaction")
	found := 0
	check.Must(txns.Scan(txn, spareStart, spareEnd, func(_, _ []byte) { found++ }), "scanning the spare keys")
	if found != wanted {
		check.Fail("there are %d spare keys, and should be %d", found, wanted)
	}
	if c.raw != nil {
		keys, _, err := c.raw.Scan(ctx, spareStart, spareEnd, 2*spareKeys)
		check.Must(err, "scanning the raw spare keys")
		if len(keys) != wanted {
			check.Fail("there are %d raw spare keys, and should be %d", len(keys), wanted)
		}
	}
}

func (c clients) destroyTable(ctx context.Context, id int) {
	prefix := func(id int) []byte { return codec.EncodeInt([]byte("t"), int64(id)) }
	check.Must(c.txn.UnsafeDestroyRange(ctx, prefix(id), prefix(id+1)), "destroying the table's range")
}
