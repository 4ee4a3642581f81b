package main

import (
	"fmt"
	"math/rand"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"basalt/tests/interop/client-go/internal/check"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

const (
	accounts       = 20
	openingBalance = 100
	clerks         = 4
	transfers      = 30
	audits         = 10
	// The TTL of abandoned locks, in milliseconds.
	abandonedTTL = 300
)

func account(number int) []byte { return []byte(fmt.Sprintf("account-%02d", number)) }

func (t *tenant) begin() *transaction.KVTxn {
	txn, err := t.txn.Begin()
	check.Must(err, "begin")
	return txn
}

func (t *tenant) open() {
	regions, err := t.txn.SplitRegions(t.ctx, [][]byte{account(accounts / 2)}, true, nil)
	check.Must(err, "split and scatter")
	for _, region := range regions {
		check.Must(t.txn.WaitScatterRegionFinish(t.ctx, region, 0), "wait for the scatter")
	}
	txn := t.begin()
	for number := range accounts {
		check.Must(txn.Set(account(number), []byte(strconv.Itoa(openingBalance))), "set")
	}
	check.Must(txn.Commit(t.ctx), "open the accounts")
	check.Must(t.raw.Put(t.ctx, rawKey, []byte(t.keyspace)), "raw put")
}

// move adds a transfer to txn.
func (t *tenant) move(txn *transaction.KVTxn, from, to int) {
	for number, amount := range map[int]int{from: -7, to: 7} {
		value, err := txn.Get(t.ctx, account(number))
		check.Must(err, "read a balance")
		balance, err := strconv.Atoi(string(value))
		check.Must(err, "parse a balance")
		check.Must(txn.Set(account(number), []byte(strconv.Itoa(balance+amount))), "set")
	}
}

// transfer returns a write conflict, or ends the program at any other error.
func (t *tenant) transfer(clerk int) error {
	from := rand.Intn(accounts - 1)
	to := from + 1 + rand.Intn(accounts-1-from)
	txn := t.begin()
	txn.SetEnableAsyncCommit(clerk%2 == 1)
	txn.SetEnable1PC(clerk%2 == 1)
	txn.SetPessimistic(clerk >= clerks/2)
	var err error
	for _, number := range []int{from, to} {
		if txn.IsPessimistic() && err == nil {
			// The transfer reads at its start timestamp, so any later write must be a conflict.
			err = txn.LockKeys(t.ctx, kv.NewLockCtx(txn.StartTS(), kv.LockAlwaysWait, time.Now()), account(number))
		}
	}
	if err == nil {
		t.move(txn, from, to)
		err = txn.Commit(t.ctx)
	} else {
		check.Must(txn.Rollback(), "rollback")
	}
	if !tikverr.IsErrWriteConflict(err) {
		check.Must(err, "transfer")
	}
	return err
}

func (t *tenant) bank() {
	var group sync.WaitGroup
	var committed atomic.Int32
	for clerk := range clerks {
		group.Go(func() {
			for range transfers {
				if t.transfer(clerk) == nil {
					committed.Add(1)
				}
			}
		})
	}
	group.Wait()
	if committed.Load() < transfers {
		check.Fail("only %d transfers have committed", committed.Load())
	}
	t.abandon(0, accounts-1, true)
	t.abandon(1, accounts-2, false)
}

// abandon leaves the locks of a transfer behind, as a client that dies does.
func (t *tenant) abandon(from, to int, commitsPrimary bool) {
	txn := t.begin()
	t.move(txn, from, to)
	committer, err := transaction.TxnProbe{KVTxn: txn}.NewCommitter(1)
	check.Must(err, "a committer")
	committer.SetLockTTL(abandonedTTL)
	committer.SetPrimaryKey(account(from))
	check.Must(committer.PrewriteAllMutations(t.ctx), "prewrite")
	if commitsPrimary {
		ts, err := t.txn.GetTimestamp(t.ctx)
		check.Must(err, "a timestamp")
		committer.SetCommitTS(ts)
		check.Must(committer.CommitMutations(t.ctx), "commit the primary")
	}
}

func (t *tenant) audit() {
	for range audits {
		// The scan has no bounds. The client confines it to the keyspace.
		pairs, err := t.begin().Iter(nil, nil)
		check.Must(err, "scan")
		count, total := 0, 0
		for ; pairs.Valid(); check.Must(pairs.Next(), "scan") {
			balance, err := strconv.Atoi(string(pairs.Value()))
			check.Must(err, "parse a balance")
			count, total = count+1, total+balance
		}
		if count != accounts || total != accounts*openingBalance {
			check.Fail("%d accounts hold %d", count, total)
		}
	}
	_, values, err := t.raw.Scan(t.ctx, nil, nil, 10)
	check.Must(err, "raw scan")
	if len(values) != 1 || string(values[0]) != t.keyspace {
		check.Fail("the raw values are %q", values)
	}
}
