package main

import (
	"math/rand"
	"sync"

	"basalt/tests/interop/client-go/internal/bank"
	"basalt/tests/interop/client-go/internal/check"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

const (
	accounts = 12
	movers   = 6
	moves    = 25
)

// newBank has one account in each branch; they are in many regions.
func newBank() *bank.Bank {
	var branches []string
	for i := range accounts {
		branches = append(branches, string(key(i*(keys/accounts))))
	}
	return bank.New(branches, 1, check.Fail)
}

// way is how a transfer keeps others from what it reads.
type way int

const (
	// The commit finds out.
	optimistic way = iota
	// One request locks both.
	pessimistic
	// Each is locked by itself, and at once even if somebody has written it since ("fair locking").
	fair
	ways
)

// transfers moves money between few accounts from many sides: in any snapshot the sum is the same, and in the end each account
// has what the successful ones have left there.
func (c *cluster) transfers() {
	b := newBank()
	check.Must(b.Open(c.ctx, c.Client), "commit")
	var moving, watching sync.WaitGroup
	for m := range movers {
		moving.Add(1)
		go func() {
			defer moving.Done()
			c.move(b, rand.New(rand.NewSource(int64(m))), m)
		}()
	}
	over := make(chan struct{})
	watching.Add(1)
	go func() {
		defer watching.Done()
		for n := 0; ; n++ {
			select {
			case <-over:
				return
			default:
				c.audit(b, n)
			}
		}
	}()
	moving.Wait()
	close(over)
	watching.Wait()
	receipts, txn := b.Receipts(), c.beginAt(b)
	check.Must(txn.CheckBooks(c.ctx, receipts), "read of the books")
	// No commit had an unknown outcome, so a further transfer is one that was reported as refused.
	if found := txn.Read.Transfers(); found != len(receipts) {
		check.Fail("the accounts show %d transfers and should show %d", found, len(receipts))
	}
}

func (c *cluster) beginAt(b *bank.Bank) *bank.Txn {
	txn, err := b.Begin(c.ctx, c.Client)
	check.Must(err, "begin")
	return txn
}

// audit reads all accounts at once.
func (c *cluster) audit(b *bank.Bank, n int) {
	txn := c.beginAt(b)
	txn.KV.GetSnapshot().SetReplicaRead([]kv.ReplicaReadType{kv.ReplicaReadLeader, kv.ReplicaReadFollower}[n%2])
	check.Must(txn.Audit(c.ctx), "audit")
}

func (c *cluster) move(b *bank.Bank, random *rand.Rand, mover int) {
	for n := 0; n < moves; {
		from, to := random.Intn(accounts), random.Intn(accounts)
		if from == to {
			continue
		}
		w, m := way((mover+n)%int(ways)), []mode{twoPhases, asyncCommit, onePhase}[random.Intn(3)]
		if c.transfer(b, w, m, bank.Transfer{From: from, To: to, Amount: 1}) {
			n++
		}
	}
}

// transfer moves one; false if it was refused for the sake of another and may be tried again.
func (c *cluster) transfer(b *bank.Bank, w way, m mode, transfer bank.Transfer) bool {
	txn := c.beginAt(b)
	txn.KV.SetPessimistic(w != optimistic)
	m.ask(txn.KV)
	from, to := b.Key(transfer.From), b.Key(transfer.To)
	held, err := c.hold(w, txn.KV, from, to)
	if _, ok := isA[*tikverr.ErrDeadlock](err); ok {
		check.Must(txn.KV.Rollback(), "rollback")
		return false
	}
	check.Must(err, "read of two accounts")
	check.Must(txn.Move(transfer, map[string][]byte{string(from): held[0], string(to): held[1]}), "set")
	_, err = txn.Commit(c.ctx)
	if _, lost := isA[*tikverr.ErrRetryable](err); w == optimistic && (lost || tikverr.IsErrWriteConflict(err)) {
		return false
	}
	check.Must(err, "a transfer's commit")
	return true
}

// hold reads both accounts so that nobody changes them until the commit, or the commit fails.
func (c *cluster) hold(w way, txn *transaction.KVTxn, from, to []byte) (held [2][]byte, err error) {
	switch w {
	case optimistic:
		found, err := txn.BatchGet(c.ctx, [][]byte{from, to})
		return [2][]byte{found[string(from)], found[string(to)]}, err
	case pessimistic:
		found, err := c.lock(txn, patience, from, to)
		return [2][]byte{found[string(from)].Value, found[string(to)].Value}, err
	default:
		txn.StartAggressiveLocking()
		for i, name := range [][]byte{from, to} {
			found, err := c.lock(txn, patience, name)
			if err != nil {
				txn.CancelAggressiveLocking(c.ctx)
				return held, err
			}
			held[i] = found[string(name)].Value
		}
		txn.DoneAggressiveLocking(c.ctx)
		return held, nil
	}
}
