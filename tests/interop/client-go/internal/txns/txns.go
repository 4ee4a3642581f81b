// Package txns has the steps of transactions that several programs take.
package txns

import (
	"context"
	"time"

	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

const lockWaitMs = 500

// Protocol is a commit protocol, as client-go names it.
type Protocol string

const (
	TwoPhase    Protocol = "2pc"
	AsyncCommit Protocol = "async_commit"
	OnePhase    Protocol = "1pc"
)

// Enable lets a transaction commit by the protocol. The client may still fall back to two phases.
func (p Protocol) Enable(txn *transaction.KVTxn) {
	txn.SetEnableAsyncCommit(p == AsyncCommit)
	txn.SetEnable1PC(p == OnePhase)
}

// Begin honours the context, unlike the client's Begin.
func Begin(ctx context.Context, client *txnkv.Client) (*transaction.KVTxn, error) {
	ts, err := client.GetTimestamp(ctx)
	if err != nil {
		return nil, err
	}
	return client.Begin(tikv.WithStartTS(ts))
}

// ReadForUpdate returns the values of keys that the transaction will write. A pessimistic transaction locks them.
func ReadForUpdate(ctx context.Context, client *txnkv.Client, txn *transaction.KVTxn, keys [][]byte) (map[string][]byte, error) {
	if !txn.IsPessimistic() {
		return txn.BatchGet(ctx, keys)
	}
	forUpdateTS, err := client.GetTimestamp(ctx)
	if err != nil {
		return nil, err
	}
	locks := kv.NewLockCtx(forUpdateTS, lockWaitMs, time.Now())
	locks.InitReturnValues(len(keys))
	if err := txn.LockKeys(ctx, locks, keys...); err != nil {
		return nil, err
	}
	values := map[string][]byte{}
	for key, returned := range locks.Values {
		values[key] = returned.Value
	}
	return values, nil
}

// Scan visits a range in order. A nil bound leaves that side open.
func Scan(txn *transaction.KVTxn, start, end []byte, visit func(key, value []byte)) error {
	iterator, err := txn.Iter(start, end)
	if err != nil {
		return err
	}
	defer iterator.Close()
	for ; err == nil && iterator.Valid(); err = iterator.Next() {
		visit(iterator.Key(), iterator.Value())
	}
	return err
}
