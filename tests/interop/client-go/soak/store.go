package main

import (
	"context"

	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
)

// store is what a worker needs of the raw or the transactional client.
type store interface {
	// write puts the values, or deletes the keys if values is nil.
	write(ctx context.Context, keys, values [][]byte) error
	deleteRange(ctx context.Context, start, end []byte) error
	get(ctx context.Context, keys [][]byte) ([][]byte, error)
	scan(ctx context.Context, start, end []byte, limit int, reverse bool) (keys, values [][]byte, err error)
}

type rawStore struct{ *rawkv.Client }

func (s rawStore) write(ctx context.Context, keys, values [][]byte) error {
	if values == nil {
		return s.BatchDelete(ctx, keys)
	}
	return s.BatchPut(ctx, keys, values)
}

func (s rawStore) deleteRange(ctx context.Context, start, end []byte) error {
	return s.DeleteRange(ctx, start, end)
}

func (s rawStore) get(ctx context.Context, keys [][]byte) ([][]byte, error) {
	if len(keys) == 1 {
		v, err := s.Get(ctx, keys[0])
		return [][]byte{v}, err
	}
	return s.BatchGet(ctx, keys)
}

func (s rawStore) scan(ctx context.Context, start, end []byte, limit int, reverse bool) (keys, values [][]byte, err error) {
	if reverse {
		return s.ReverseScan(ctx, end, start, limit)
	}
	return s.Scan(ctx, start, end, limit)
}

type txnStore struct{ *txnkv.Client }

func (s txnStore) write(ctx context.Context, keys, values [][]byte) error {
	txn, err := s.Begin()
	if err != nil {
		return err
	}
	for i, key := range keys {
		if values == nil {
			err = txn.Delete(key)
		} else {
			err = txn.Set(key, values[i])
		}
		if err != nil {
			return err
		}
	}
	return txn.Commit(ctx)
}

func (s txnStore) deleteRange(ctx context.Context, start, end []byte) error {
	// DeleteRange bypasses MVCC. The scan first resolves the locks of commits that are still in progress.
	if _, _, err := s.scan(ctx, start, end, blockKeys+1, false); err != nil {
		return err
	}
	_, err := s.DeleteRange(ctx, start, end, 1)
	return err
}

func (s txnStore) get(ctx context.Context, keys [][]byte) ([][]byte, error) {
	ts, err := s.GetTimestamp(ctx)
	if err != nil {
		return nil, err
	}
	found, err := s.GetSnapshot(ts).BatchGet(ctx, keys)
	values := make([][]byte, len(keys))
	for i, key := range keys {
		values[i] = found[string(key)]
	}
	return values, err
}

func (s txnStore) scan(ctx context.Context, start, end []byte, limit int, reverse bool) (keys, values [][]byte, err error) {
	ts, err := s.GetTimestamp(ctx)
	if err != nil {
		return nil, nil, err
	}
	snapshot := s.GetSnapshot(ts)
	snapshot.SetScanBatchSize(limit + 1)
	open, from, to := snapshot.Iter, start, end
	if reverse {
		open, from, to = snapshot.IterReverse, end, start
	}
	it, err := open(from, to)
	if err != nil {
		return nil, nil, err
	}
	defer it.Close()
	for err == nil && it.Valid() && len(keys) < limit {
		keys, values = append(keys, it.Key()), append(values, it.Value())
		err = it.Next()
	}
	return keys, values, err
}
