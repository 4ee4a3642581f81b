package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"basalt/tests/interop/client-go/internal/bank"
)

const accountsPerRegion = 6

// teller is the transactional workload. It runs the transactions of a bank in three regions, and keeps their history.
type teller struct {
	*bank.Bank
	journal *journal
	audits  atomic.Int64
}

// bankRecord is a line of the bank's history.
type bankRecord struct {
	Began, Ended time.Duration
	StartTS      uint64
	bank.Trace
	Error string `json:",omitempty"`
}

// transact runs a transaction within the client's deadline, and writes it to the history.
func (t *teller) transact(ctx context.Context, c *clients, body func(context.Context, *bank.Txn) error) error {
	ctx, cancel := context.WithTimeout(ctx, c.deadline)
	defer cancel()
	record := bankRecord{Began: elapsed()}
	txn, err := t.Begin(ctx, c.txn)
	if err != nil {
		return err
	}
	if err = body(ctx, txn); err != nil {
		record.Error = fmt.Sprintf("%.300v", err)
	}
	if txn.KV.Valid() {
		txn.KV.Rollback()
	}
	record.StartTS, record.Trace, record.Ended = txn.KV.StartTS(), txn.Trace, elapsed()
	t.journal.write(record)
	return err
}

func (t *teller) open(ctx context.Context, c *clients) error {
	ctx, cancel := context.WithTimeout(ctx, c.deadline)
	defer cancel()
	return t.Open(ctx, c.txn)
}

func (t *teller) transfer(ctx context.Context, c *clients, random *rand.Rand) error {
	return t.transact(ctx, c, func(ctx context.Context, txn *bank.Txn) error {
		txn.KV.SetPessimistic(random.IntN(4) == 0)
		_, err := txn.TransferAtRandom(ctx, random)
		return err
	})
}

func (t *teller) audit(ctx context.Context, c *clients) error {
	err := t.transact(ctx, c, func(ctx context.Context, txn *bank.Txn) error { return txn.Audit(ctx) })
	if err == nil {
		t.audits.Add(1)
	}
	return err
}

func (t *teller) checkBooks(ctx context.Context, c *clients) error {
	receipts := t.Receipts()
	return t.transact(ctx, c, func(ctx context.Context, txn *bank.Txn) error { return txn.CheckBooks(ctx, receipts) })
}
