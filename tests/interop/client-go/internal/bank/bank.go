// Package bank is a transactional workload that checks itself: transfers between accounts, and audits of all accounts.
//
// Two kinds of checks find wrong responses:
//
//   - The ledger compares each read with what this process has seen before. It finds stale reads, lost updates,
//     visible writes of aborted transactions, and snapshots with a part of a transfer.
//   - Each transfer also stores a record, and each acknowledged commit gives a receipt. In the books of any later
//     snapshot, every receipt must have its record, and the records must explain the balances. This check needs no
//     memory of the reads, so another process can make it, and on another cluster.
//
// A wrong response goes to the bank's report function. A failed request is returned as an error, because only the
// program knows which failures its test allows.
package bank

import (
	"context"
	"encoding/json"
	"fmt"

	"basalt/tests/interop/client-go/internal/txns"

	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

// Bank is safe for concurrent use. Its accounts are numbered from 0, branch after branch.
type Bank struct {
	branches          []string
	accountsPerBranch int
	ledger            *ledger
	report            func(format string, arguments ...any)
}

// New makes no request. A branch is a key prefix, which the program should keep within one region.
func New(branches []string, accountsPerBranch int, report func(format string, arguments ...any)) *Bank {
	return &Bank{branches, accountsPerBranch, newLedger(report), report}
}

// Size is the number of accounts.
func (b *Bank) Size() int { return len(b.branches) * b.accountsPerBranch }

// Key returns the key of an account.
func (b *Bank) Key(number int) []byte {
	return fmt.Appendf(nil, "%s/account/%02d", b.branch(number), number)
}

func (b *Bank) branch(number int) string { return b.branches[number/b.accountsPerBranch] }

func (b *Bank) keys() (keys [][]byte) {
	for number := range b.Size() {
		keys = append(keys, b.Key(number))
	}
	return keys
}

// Receipts returns those of this process so far. The caller must not change them.
func (b *Bank) Receipts() []Receipt { return b.ledger.receiptsSoFar() }

// Open creates the accounts.
func (b *Bank) Open(ctx context.Context, client *txnkv.Client) error {
	txn, err := txns.Begin(ctx, client)
	if err != nil {
		return err
	}
	for _, key := range b.keys() {
		if err := set(txn, key, Account{Balance: openingBalance}); err != nil {
			return err
		}
	}
	return txn.Commit(ctx)
}

// Txn is a transaction for one transfer or one audit.
type Txn struct {
	// KV is for the program's own options, locks and reads, and for the rollback. Only Txn.Commit gives a receipt.
	KV *transaction.KVTxn
	Trace

	bank   *Bank
	client *txnkv.Client
	// floor has the versions that the transaction must see.
	floor     map[string]int
	recordKey string
}

// Trace is what a transaction has done, for a history.
type Trace struct {
	Read, Written Accounts             `json:",omitempty"`
	Outcome       *transaction.TxnInfo `json:"Commit,omitempty"`
}

// Begin starts an optimistic transaction.
func (b *Bank) Begin(ctx context.Context, client *txnkv.Client) (*Txn, error) {
	// The floor must be older than the timestamp.
	floor := b.ledger.floor()
	txn, err := txns.Begin(ctx, client)
	if err != nil {
		return nil, err
	}
	return &Txn{KV: txn, bank: b, client: client, floor: floor}, nil
}

func set(txn *transaction.KVTxn, key []byte, value any) error {
	text, err := json.Marshal(value)
	if err != nil {
		return err
	}
	return txn.Set(key, text)
}

// decodeAccounts also reports an absent account.
func (b *Bank) decodeAccounts(keys [][]byte, values map[string][]byte) Accounts {
	found := Accounts{}
	for _, key := range keys {
		var account Account
		if value := values[string(key)]; json.Unmarshal(value, &account) != nil {
			b.report("wrong value: %s has %q, which no transaction wrote", key, value)
		}
		found[string(key)] = account
	}
	return found
}
