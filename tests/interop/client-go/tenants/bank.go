package main

import (
	"math/rand/v2"
	"sync"
	"time"

	"basalt/tests/interop/client-go/internal/bank"
	"basalt/tests/interop/client-go/internal/check"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

const (
	accountsPerBranch = 10
	amount            = 7
	clerks            = 4
	transfers         = 30
	audits            = 10
	// The TTL of abandoned locks, in milliseconds.
	abandonedTTL = 300
)

var (
	branches = []string{"east", "west"}
	books    = bank.New(branches, accountsPerBranch, check.Fail)
)

func (t *tenant) begin() *bank.Txn {
	txn, err := books.Begin(t.ctx, t.txn)
	check.Must(err, "begin")
	return txn
}

func (t *tenant) open() {
	regions, err := t.txn.SplitRegions(t.ctx, [][]byte{[]byte(branches[1])}, true, nil)
	check.Must(err, "split and scatter")
	for _, region := range regions {
		check.Must(t.txn.WaitScatterRegionFinish(t.ctx, region, 0), "wait for the scatter")
	}
	check.Must(books.Open(t.ctx, t.txn), "open the accounts")
	check.Must(t.raw.Put(t.ctx, rawKey, []byte(t.keyspace)), "raw put")
}

// move adds a transfer to txn.
func (t *tenant) move(txn *bank.Txn, transfer bank.Transfer) {
	values := map[string][]byte{}
	for _, key := range books.Keys(transfer) {
		value, err := txn.KV.Get(t.ctx, key)
		check.Must(err, "read a balance")
		values[string(key)] = value
	}
	check.Must(txn.Move(transfer, values), "set")
}

// transfer ends the program at any error but a write conflict.
func (t *tenant) transfer(clerk int) {
	// All transfers lock the lower account first, so none can deadlock.
	from := rand.IntN(books.Size() - 1)
	transfer := bank.Transfer{From: from, To: from + 1 + rand.IntN(books.Size()-1-from), Amount: amount}
	txn := t.begin()
	txn.KV.SetEnableAsyncCommit(clerk%2 == 1)
	txn.KV.SetEnable1PC(clerk%2 == 1)
	txn.KV.SetPessimistic(clerk >= clerks/2)
	var err error
	for _, key := range books.Keys(transfer) {
		if txn.KV.IsPessimistic() && err == nil {
			// The transfer reads at its start timestamp, so any later write must be a conflict.
			err = txn.KV.LockKeys(t.ctx, kv.NewLockCtx(txn.KV.StartTS(), kv.LockAlwaysWait, time.Now()), key)
		}
	}
	if err == nil {
		t.move(txn, transfer)
		_, err = txn.Commit(t.ctx)
	} else {
		check.Must(txn.KV.Rollback(), "rollback")
	}
	if !tikverr.IsErrWriteConflict(err) {
		check.Must(err, "transfer")
	}
}

func (t *tenant) bank() {
	var group sync.WaitGroup
	for clerk := range clerks {
		group.Go(func() {
			for range transfers {
				t.transfer(clerk)
			}
		})
	}
	group.Wait()
	receipts := books.Receipts()
	if len(receipts) < transfers {
		check.Fail("only %d transfers have committed", len(receipts))
	}
	check.Must(t.begin().CheckBooks(t.ctx, receipts), "read the books")
	t.abandon(0, books.Size()-1, true)
	t.abandon(1, books.Size()-2, false)
}

// abandon leaves the locks of a transfer behind, as a client that dies does.
func (t *tenant) abandon(from, to int, commitsPrimary bool) {
	txn := t.begin()
	t.move(txn, bank.Transfer{From: from, To: to, Amount: amount})
	committer, err := transaction.TxnProbe{KVTxn: txn.KV}.NewCommitter(1)
	check.Must(err, "a committer")
	committer.SetLockTTL(abandonedTTL)
	committer.SetPrimaryKey(books.Key(from))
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
		check.Must(t.begin().CheckKeyspace(), "scan")
	}
	_, values, err := t.raw.Scan(t.ctx, nil, nil, 10)
	check.Must(err, "raw scan")
	if len(values) != 1 || string(values[0]) != t.keyspace {
		check.Fail("the raw values are %q", values)
	}
}
