package main

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"basalt/tests/interop/client-go/internal/check"

	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

const (
	accountsPerBranch = 10
	accountCount      = accountsPerBranch * len(branches)
	openingBalance    = 1000
	lockWaitMs        = 500
	// noteBytesMax puts values on both sides of the length up to which a write record holds them.
	noteBytesMax = 500
)

// branches are key prefixes. Under API V1, TiKV's feed drops the keys that start with r.
var branches = [...]string{"city", "harbour", "rural", "suburb"}

type account struct {
	Balance int
	// Changes counts the transfers from and to the account.
	Changes int
}

// record is stored by each transfer, in the region of the account From.
type record struct {
	From, To, Amount int
	Note             string
}

// receipt is the journal's entry for an acknowledged transfer.
type receipt struct {
	Key         string `json:"key"`
	CommitTS    uint64 `json:"commit_ts"`
	Protocol    string `json:"protocol"`
	Pessimistic bool   `json:"pessimistic"`
}

func accountKey(number int) []byte {
	return fmt.Appendf(nil, "%s/account/%02d", branches[number/accountsPerBranch], number)
}

func set(txn *transaction.KVTxn, key []byte, value any) {
	text, err := json.Marshal(value)
	check.Must(err, "encoding a value")
	check.Must(txn.Set(key, text), "buffering a write")
}

func decode[Value any](key, text []byte) (value Value) {
	check.Must(json.Unmarshal(text, &value), fmt.Sprintf("decoding the value %q of %s", text, key))
	return value
}

// begin honours the context, unlike a plain Begin.
func (c clients) begin(ctx context.Context) (*transaction.KVTxn, error) {
	ts, err := c.txn.GetTimestamp(ctx)
	if err != nil {
		return nil, err
	}
	return c.txn.Begin(tikv.WithStartTS(ts))
}

func (c clients) open(ctx context.Context) {
	for _, branch := range branches[1:] {
		_, err := c.txn.SplitRegions(ctx, [][]byte{[]byte(branch)}, false, nil)
		check.Must(err, "splitting a region")
	}
	txn, err := c.begin(ctx)
	check.Must(err, "a transaction")
	for number := range accountCount {
		set(txn, accountKey(number), account{Balance: openingBalance})
	}
	check.Must(txn.Commit(ctx), "opening the accounts")
}

func (c clients) read(ctx context.Context, txn *transaction.KVTxn, keys [][]byte) (map[string][]byte, error) {
	if !txn.IsPessimistic() {
		return txn.BatchGet(ctx, keys)
	}
	forUpdateTS, err := c.txn.GetTimestamp(ctx)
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

func (c clients) transfer(ctx context.Context, journal journal) error {
	txn, err := c.begin(ctx)
	if err != nil {
		return err
	}
	defer txn.Rollback()
	first, numbers := 0, rand.Perm(accountCount)
	switch rand.IntN(3) {
	case 0:
		txn.SetEnableAsyncCommit(true)
	case 1:
		txn.SetEnable1PC(true)
		first, numbers = accountsPerBranch*rand.IntN(len(branches)), rand.Perm(accountsPerBranch)
	}
	txn.SetPessimistic(rand.IntN(2) == 0)
	entry := record{first + numbers[0], first + numbers[1], 1 + rand.IntN(9), strings.Repeat("n", rand.IntN(noteBytesMax))}
	keys := [][]byte{accountKey(entry.From), accountKey(entry.To)}
	values, err := c.read(ctx, txn, keys)
	if err != nil {
		return err
	}
	for i, change := range []int{-entry.Amount, entry.Amount} {
		old := decode[account](keys[i], values[string(keys[i])])
		set(txn, keys[i], account{old.Balance + change, old.Changes + 1})
	}
	// Two clusters may allocate the same timestamp, so it would not make the key unique.
	key := fmt.Sprintf("%s/record/%016x", branches[entry.From/accountsPerBranch], rand.Uint64())
	set(txn, []byte(key), entry)
	var info transaction.TxnInfo
	txn.SetCommitCallback(func(text string, _ error) { info = decode[transaction.TxnInfo]([]byte(key), []byte(text)) })
	if err := txn.Commit(ctx); err != nil {
		return err
	}
	journal.add(receipt{key, info.CommitTS, info.TxnCommitMode, txn.IsPessimistic()})
	return nil
}

// auditor reads one cluster, whichever role that has.
type auditor struct {
	clients
	journal journal
	// last is what the previous audit found.
	last [accountCount]account
}

func (c clients) accounts(ctx context.Context, txn *transaction.KVTxn) (accounts [accountCount]account, err error) {
	var keys [][]byte
	for number := range accountCount {
		keys = append(keys, accountKey(number))
	}
	values, err := txn.BatchGet(ctx, keys)
	if err != nil {
		return accounts, err
	}
	for number, key := range keys {
		accounts[number] = decode[account](key, values[string(key)])
	}
	return accounts, nil
}

func (a *auditor) audit(ctx context.Context) error {
	txn, err := a.begin(ctx)
	if err != nil {
		return err
	}
	accounts, err := a.accounts(ctx, txn)
	if err != nil {
		return err
	}
	total, changes := 0, 0
	for number, found := range accounts {
		if found.Changes < a.last[number].Changes {
			check.Fail("account %d has gone back from %+v to %+v at %d", number, a.last[number], found, txn.StartTS())
		}
		total, changes = total+found.Balance, changes+found.Changes
	}
	if total != accountCount*openingBalance || changes%2 != 0 {
		check.Fail("the total at %d is %d, after %d changes: %+v", txn.StartTS(), total, changes, accounts)
	}
	a.last = accounts
	a.journal.add(map[string]any{"ts": txn.StartTS(), "transfers": changes / 2})
	return nil
}

func (c clients) checkBank(ctx context.Context, journals []string) {
	receipts := readJournals[receipt](journals)
	txn, err := c.begin(ctx)
	check.Must(err, "a transaction")
	accounts, err := c.accounts(ctx, txn)
	check.Must(err, "reading the accounts")
	stored := map[string]bool{}
	for _, branch := range branches {
		scan(txn, branch+"/record/", func(key, value []byte) {
			entry := decode[record](key, value)
			stored[string(key)] = true
			accounts[entry.From].Balance += entry.Amount
			accounts[entry.To].Balance -= entry.Amount
			accounts[entry.From].Changes--
			accounts[entry.To].Changes--
		})
	}
	for _, one := range receipts {
		if !stored[one.Key] {
			check.Fail("an acknowledged transfer is lost: %+v", one)
		}
	}
	for number, rest := range accounts {
		if rest != (account{Balance: openingBalance}) {
			check.Fail("without the recorded transfers, account %d would be %+v", number, rest)
		}
	}
}

func scan(txn *transaction.KVTxn, prefix string, visit func(key, value []byte)) {
	iterator, err := txn.Iter([]byte(prefix), kv.PrefixNextKey([]byte(prefix)))
	for ; err == nil && iterator.Valid(); err = iterator.Next() {
		visit(iterator.Key(), iterator.Value())
	}
	check.Must(err, "scanning "+prefix)
}
