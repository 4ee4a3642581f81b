package main

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

const (
	accountsPerRegion = 6
	lockWaitMs        = 500
)

// The commit protocols, as client-go names them.
const (
	twoPhase    = "2pc"
	asyncCommit = "async_commit"
	onePhase    = "1pc"
)

var protocols = []string{twoPhase, asyncCommit, onePhase}

func useProtocol(txn *transaction.KVTxn, protocol string) {
	txn.SetEnableAsyncCommit(protocol == asyncCommit)
	txn.SetEnable1PC(protocol == onePhase)
}

// bank is the transactional workload: transfers between accounts in three regions, and audits of all accounts.
type bank struct {
	ledger  *ledger
	journal *journal
	// commits counts by the protocol that the client used in the end.
	commits                        map[string]*atomic.Int64
	transfers, pessimistic, audits atomic.Int64
}

// bankRecord is a line of the bank's history.
type bankRecord struct {
	Began, Ended  time.Duration
	StartTS       uint64
	Read, Written accounts        `json:",omitempty"`
	Commit        json.RawMessage `json:",omitempty"`
	Error         string          `json:",omitempty"`
}

func newBank(ledger *ledger, journal *journal) *bank {
	return &bank{ledger: ledger, journal: journal, commits: map[string]*atomic.Int64{twoPhase: {}, asyncCommit: {}, onePhase: {}}}
}

func accountKey(number int) []byte {
	return fmt.Appendf(nil, "%s/account/%d", txnPrefixes[number/accountsPerRegion], number)
}

// decode takes an absent key for an account that no transfer has touched.
func (b *bank) decode(keys [][]byte, values map[string][]byte) accounts {
	found := accounts{}
	for _, key := range keys {
		a := account{Balance: openingBalance}
		if value := values[string(key)]; len(value) > 0 && json.Unmarshal(value, &a) != nil {
			b.ledger.report("%s has the value %q, which no transaction wrote", key, value)
		}
		found[string(key)] = a
	}
	return found
}

// transact runs a transaction within the client's deadline, and writes it to the history.
func (b *bank) transact(ctx context.Context, c *clients, body func(context.Context, *transaction.KVTxn, map[string]int, *bankRecord) error) error {
	ctx, cancel := context.WithTimeout(ctx, c.deadline)
	defer cancel()
	record, floor := bankRecord{Began: elapsed()}, b.ledger.floor()
	txn, err := c.begin(ctx)
	if err != nil {
		return err
	}
	record.StartTS = txn.StartTS()
	if err = body(ctx, txn, floor, &record); err != nil {
		record.Error = fmt.Sprintf("%.300v", err)
	}
	if txn.Valid() {
		txn.Rollback()
	}
	record.Ended = elapsed()
	b.journal.write(record)
	return err
}

func (b *bank) audit(ctx context.Context, c *clients) error {
	var keys [][]byte
	for number := range accountsPerRegion * len(txnPrefixes) {
		keys = append(keys, accountKey(number))
	}
	return b.transact(ctx, c, func(ctx context.Context, txn *transaction.KVTxn, floor map[string]int, record *bankRecord) error {
		values, err := txn.BatchGet(ctx, keys)
		if err == nil {
			record.Read = b.decode(keys, values)
			b.ledger.audited(txn.StartTS(), floor, record.Read)
			b.audits.Add(1)
		}
		return err
	})
}

func lockAndRead(ctx context.Context, c *clients, txn *transaction.KVTxn, keys [][]byte) (map[string][]byte, error) {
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

func (b *bank) transfer(ctx context.Context, c *clients, random *rand.Rand) error {
	protocol, pessimistic, amount := protocols[random.IntN(len(protocols))], random.IntN(4) == 0, 1+random.IntN(9)
	first, numbers := 0, random.Perm(accountsPerRegion*len(txnPrefixes))
	if protocol == onePhase {
		first, numbers = accountsPerRegion*random.IntN(len(txnPrefixes)), random.Perm(accountsPerRegion)
	}
	keys := [][]byte{accountKey(first + numbers[0]), accountKey(first + numbers[1])}
	return b.transact(ctx, c, func(ctx context.Context, txn *transaction.KVTxn, floor map[string]int, record *bankRecord) (err error) {
		useProtocol(txn, protocol)
		txn.SetPessimistic(pessimistic)
		var values map[string][]byte
		if pessimistic {
			values, err = lockAndRead(ctx, c, txn, keys)
		} else {
			values, err = txn.BatchGet(ctx, keys)
		}
		if err != nil {
			return err
		}
		record.Read, record.Written = b.decode(keys, values), accounts{}
		b.ledger.read(txn.StartTS(), floor, record.Read)
		for i, change := range []int{-amount, amount} {
			old := record.Read[string(keys[i])]
			record.Written[string(keys[i])] = account{old.Balance + change, old.Version + 1, txn.StartTS()}
			value, _ := json.Marshal(record.Written[string(keys[i])])
			if err := txn.Set(keys[i], value); err != nil {
				return err
			}
		}
		return b.commit(ctx, txn, record)
	})
}

func (b *bank) commit(ctx context.Context, txn *transaction.KVTxn, record *bankRecord) error {
	txn.SetCommitCallback(func(info string, _ error) { record.Commit = json.RawMessage(info) })
	if err := txn.Commit(ctx); err != nil {
		if tikverr.IsErrWriteConflict(err) {
			b.ledger.conflicted(txn.StartTS())
		}
		return err
	}
	b.ledger.committed(record.Written)
	b.transfers.Add(1)
	if txn.IsPessimistic() {
		b.pessimistic.Add(1)
	}
	var info transaction.TxnInfo
	if json.Unmarshal(record.Commit, &info) == nil && b.commits[info.TxnCommitMode] != nil {
		b.commits[info.TxnCommitMode].Add(1)
	}
	return nil
}
