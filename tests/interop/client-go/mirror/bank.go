package main

import (
	"context"
	"math/rand/v2"

	"basalt/tests/interop/client-go/internal/bank"
	"basalt/tests/interop/client-go/internal/check"
)

const accountsPerBranch = 10

// branches are key prefixes. Under API V1, TiKV's feed drops the keys that start with r.
var branches = []string{"city", "harbour", "rural", "suburb"}

// books checks that the accounts never go back on this process's cluster, whichever role that has.
var books = bank.New(branches, accountsPerBranch, check.Fail)

func (c clients) open(ctx context.Context) {
	for _, branch := range branches[1:] {
		_, err := c.txn.SplitRegions(ctx, [][]byte{[]byte(branch)}, false, nil)
		check.Must(err, "splitting a region")
	}
	check.Must(books.Open(ctx, c.txn), "opening the accounts")
}

func (c clients) transfer(ctx context.Context, journal journal) error {
	txn, err := books.Begin(ctx, c.txn)
	if err != nil {
		return err
	}
	defer txn.KV.Rollback()
	random := rand.New(rand.NewPCG(rand.Uint64(), rand.Uint64()))
	txn.KV.SetPessimistic(random.IntN(2) == 0)
	receipt, err := txn.TransferAtRandom(ctx, random)
	if err == nil {
		journal.add(receipt)
	}
	return err
}

func (c clients) audit(ctx context.Context, journal journal) error {
	txn, err := books.Begin(ctx, c.txn)
	if err != nil {
		return err
	}
	if err := txn.Audit(ctx); err != nil {
		return err
	}
	journal.add(map[string]any{"ts": txn.KV.StartTS(), "transfers": txn.Read.Transfers()})
	return nil
}

func (c clients) checkBank(ctx context.Context, journals []string) {
	receipts := readJournals[bank.Receipt](journals)
	txn, err := books.Begin(ctx, c.txn)
	check.Must(err, "a transaction")
	check.Must(txn.CheckBooks(ctx, receipts), "reading the books")
}
