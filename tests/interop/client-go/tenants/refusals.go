package main

import (
	"strings"

	"basalt/tests/interop/client-go/internal/check"

	"github.com/tikv/client-go/v2/kv"
)

// expectRefusals checks that each call has returned the store's refusal, and not a timeout or an empty result.
func expectRefusals(outcomes map[string]error) {
	for call, err := range outcomes {
		if err == nil || !strings.Contains(err.Error(), "permission denied: user") {
			check.Fail("%s should have been refused, but returned: %v", call, err)
		}
	}
}

func errorOf[T any](_ T, err error) error { return err }

func lastErrorOf[A, B any](_ A, _ B, err error) error { return err }

func (t *tenant) reads() map[string]error {
	keys := [][]byte{books.Key(0), books.Key(books.Size() - 1)}
	return map[string]error{
		"get":              errorOf(t.begin().KV.Get(t.ctx, keys[0])),
		"batch get":        errorOf(t.begin().KV.BatchGet(t.ctx, keys)),
		"scan":             errorOf(t.begin().KV.Iter(nil, nil)),
		"reverse scan":     errorOf(t.begin().KV.IterReverse(keys[1], nil)),
		"raw get":          errorOf(t.raw.Get(t.ctx, rawKey)),
		"raw batch get":    errorOf(t.raw.BatchGet(t.ctx, [][]byte{rawKey})),
		"raw TTL":          errorOf(t.raw.GetKeyTTL(t.ctx, rawKey)),
		"raw scan":         lastErrorOf(t.raw.Scan(t.ctx, nil, nil, 10)),
		"raw reverse scan": lastErrorOf(t.raw.ReverseScan(t.ctx, []byte("z"), nil, 10)),
		"raw checksum":     errorOf(t.raw.Checksum(t.ctx, nil, nil)),
	}
}

func (t *tenant) writes() map[string]error {
	optimistic, pessimistic, keys := t.begin().KV, t.begin().KV, [][]byte{rawKey}
	check.Must(optimistic.Set(books.Key(0), []byte("0")), "set")
	pessimistic.SetPessimistic(true)
	return map[string]error{
		"commit":           optimistic.Commit(t.ctx),
		"lock":             pessimistic.LockKeysWithWaitTime(t.ctx, kv.LockAlwaysWait, books.Key(0)),
		"delete range":     errorOf(t.txn.DeleteRange(t.ctx, books.Key(0), books.Key(books.Size()-1), 1)),
		"split":            errorOf(t.txn.SplitRegions(t.ctx, [][]byte{books.Key(1)}, false, nil)),
		"raw put":          t.raw.Put(t.ctx, rawKey, rawKey),
		"raw batch put":    t.raw.BatchPut(t.ctx, keys, keys),
		"raw delete":       t.raw.Delete(t.ctx, rawKey),
		"raw batch delete": t.raw.BatchDelete(t.ctx, keys),
		"raw delete range": t.raw.DeleteRange(t.ctx, []byte("a"), []byte("z")),
		"raw swap":         lastErrorOf(t.raw.SetAtomicForCAS(true).CompareAndSwap(t.ctx, rawKey, nil, rawKey)),
	}
}
