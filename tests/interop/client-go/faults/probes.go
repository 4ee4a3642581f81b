package main

import (
	"context"
	"fmt"
	"sync"
	"time"

	"basalt/tests/interop/client-go/internal/txns"
	"basalt/tests/interop/client-go/internal/wait"
)

const (
	outageLimit   = 3 * time.Second
	probeInterval = 200 * time.Millisecond
)

var probeValue = []byte("probe")

// column is a group of probes that the table reports by its longest outage.
type column int

const (
	serverRaw column = iota
	serverTxn
	clientRaw
	clientTxn
	columns
)

var columnNames = [columns]string{"server raw", "server txn", "client raw", "client txn"}

// probe writes a new key to one region at each interval, without waiting for its earlier writes.
type probe struct {
	name     string
	column   column
	deadline time.Duration
	write    func(ctx context.Context, key []byte) error

	mutex     sync.Mutex
	successes []time.Duration
}

// probeFailure is a line of the probes' history.
type probeFailure struct {
	Probe        string
	Began, Ended time.Duration
	Error        string
}

func newProbes(d *direct, c *clients) (probes []*probe) {
	add := func(prefix, method string, column column, deadline time.Duration, write func(context.Context, []byte) error) {
		probes = append(probes, &probe{name: prefix + "/" + method, column: column, deadline: deadline, write: write})
	}
	for _, prefix := range rawPrefixes {
		add(prefix, "direct", serverRaw, outageLimit, func(ctx context.Context, key []byte) error { return d.rawPut(ctx, prefix, key) })
		add(prefix, "put", clientRaw, c.deadline, func(ctx context.Context, key []byte) error { return c.raw.Put(ctx, key, probeValue) })
	}
	for _, prefix := range txnPrefixes {
		add(prefix, "direct", serverTxn, outageLimit, func(ctx context.Context, key []byte) error { return d.commit(ctx, prefix, key) })
		for _, protocol := range []txns.Protocol{txns.TwoPhase, txns.AsyncCommit} {
			add(prefix, string(protocol), clientTxn, c.deadline, func(ctx context.Context, key []byte) error {
				txn, err := txns.Begin(ctx, c.txn)
				if err != nil {
					return err
				}
				protocol.Enable(txn)
				if err := txn.Set(key, probeValue); err != nil {
					return err
				}
				return txn.Commit(ctx)
			})
		}
	}
	return probes
}

func (p *probe) run(ctx context.Context, failures *journal) {
	var writes sync.WaitGroup
	defer writes.Wait()
	for number := 0; wait.Sleep(ctx, probeInterval) == nil; number++ {
		writes.Go(func() {
			limited, cancel := context.WithTimeout(ctx, p.deadline)
			defer cancel()
			began := elapsed()
			if err := p.write(limited, fmt.Appendf(nil, "%s/%d", p.name, number)); err != nil {
				failures.write(probeFailure{p.name, began, elapsed(), fmt.Sprintf("%.700v", err)})
				return
			}
			p.mutex.Lock()
			defer p.mutex.Unlock()
			p.successes = append(p.successes, elapsed())
		})
	}
}

func (p *probe) succeededAfter(moment time.Duration) bool {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	return len(p.successes) > 0 && p.successes[len(p.successes)-1] > moment
}

// outage is the longest part of a period without a successful write.
func (p *probe) outage(from, to time.Duration) (longest time.Duration) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	for _, success := range p.successes {
		if from < success && success < to {
			longest, from = max(longest, success-from), success
		}
	}
	return max(longest, to-from)
}
