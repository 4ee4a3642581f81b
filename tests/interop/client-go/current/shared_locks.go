package main

import (
	"context"
	"errors"
	"time"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

type mode bool

const (
	shared    mode = true
	exclusive mode = false
)

type cluster struct {
	*txnkv.Client
	ctx context.Context
}

func sharedLocks(ctx context.Context, address string) {
	client, err := txnkv.NewClient([]string{address})
	must(err, "connect")
	c := cluster{client, ctx}
	c.conflicts()
	c.deadlock()
	c.garbage()
	must(c.Close(), "close")
}

func (c cluster) now() uint64 {
	ts, err := c.GetTimestamp(c.ctx)
	must(err, "get a timestamp")
	return ts
}

// begin starts a pessimistic transaction and locks its primary key.
func (c cluster) begin(primary string) *transaction.KVTxn {
	txn, err := c.Begin()
	must(err, "begin")
	txn.SetPessimistic(true)
	txn.SetEnableAsyncCommit(true)
	txn.SetEnable1PC(true)
	must(c.lock(txn, primary, exclusive, kv.LockAlwaysWait), "lock "+primary)
	return txn
}

// lock retries after a write conflict, as a statement of TiDB does.
func (c cluster) lock(txn *transaction.KVTxn, key string, how mode, waitMs int64) error {
	for {
		locks := kv.NewLockCtx(c.now(), waitMs, time.Now())
		locks.InShareMode = bool(how)
		if err := txn.LockKeys(c.ctx, locks, []byte(key)); !tikverr.IsErrWriteConflict(err) {
			return err
		}
	}
}

func (c cluster) refused(txn *transaction.KVTxn, key string, how mode, what string) {
	err := c.lock(txn, key, how, kv.LockNoWait)
	expect(errors.Is(err, tikverr.ErrLockAcquireFailAndNoWaitSet), what, err)
}

func (c cluster) conflicts() {
	a, b, writer, late := c.begin("a"), c.begin("b"), c.begin("writer"), c.begin("late")
	must(c.lock(a, "row", shared, kv.LockNoWait), "the first shared lock")
	must(c.lock(b, "row", shared, kv.LockNoWait), "the second shared lock")
	_, err := c.GetSnapshot(c.now()).Get(c.ctx, []byte("row"))
	expect(tikverr.IsErrNotFound(err), "a read ignores shared locks", err)
	c.refused(writer, "row", exclusive, "shared locks block an exclusive lock")
	c.refused(late, "row", shared, "shrink-only locks block a shared lock")

	granted := make(chan error)
	go func() { granted <- c.lock(writer, "row", exclusive, kv.LockAlwaysWait) }()
	must(a.Set([]byte("a"), []byte("child")), "set")
	must(a.Commit(c.ctx), "commit with a shared lock")
	must(b.Rollback(), "roll back with a shared lock")
	must(<-granted, "the exclusive lock after the last shared one")
	c.refused(late, "row", shared, "an exclusive lock blocks a shared lock")

	go func() { granted <- c.lock(late, "row", shared, kv.LockAlwaysWait) }()
	must(writer.Set([]byte("row"), []byte("new")), "set")
	must(writer.Commit(c.ctx), "commit the writer")
	must(<-granted, "the shared lock after the exclusive one")
	must(late.Commit(c.ctx), "commit")
	found, err := c.GetSnapshot(c.now()).Get(c.ctx, []byte("row"))
	must(err, "get")
	expect(string(found.Value) == "new", "the value", found)
}

// deadlock closes a cycle through the second of two holders.
func (c cluster) deadlock() {
	idle, holder, writer := c.begin("d-idle"), c.begin("d-holder"), c.begin("d-writer")
	must(c.lock(idle, "d-row", shared, kv.LockNoWait), "a shared lock")
	must(c.lock(holder, "d-row", shared, kv.LockNoWait), "a shared lock")
	ended := make(chan error)
	wait := func(txn *transaction.KVTxn, key string) {
		err := c.lock(txn, key, exclusive, kv.LockAlwaysWait)
		must(txn.Rollback(), "roll back")
		ended <- err
	}
	go wait(writer, "d-row")
	go wait(holder, "d-writer")
	first := <-ended
	must(idle.Rollback(), "roll back")
	second := <-ended
	var deadlock *tikverr.ErrDeadlock
	expect(errors.As(errors.Join(first, second), &deadlock), "a deadlock", []error{first, second})
}

// garbage has the client's garbage collection resolve the shared locks of abandoned transactions.
func (c cluster) garbage() {
	for _, primary := range []string{"g-1", "g-2"} {
		must(c.lock(c.begin(primary), "g-row", shared, kv.LockNoWait), "a shared lock")
	}
	_, err := c.GC(c.ctx, c.now())
	must(err, "collect garbage")
	txn := c.begin("g-3")
	must(c.lock(txn, "g-row", exclusive, kv.LockNoWait), "an exclusive lock after garbage collection")
	must(txn.Rollback(), "roll back")
}
