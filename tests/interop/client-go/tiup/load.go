package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"basalt/tests/interop/client-go/internal/check"
	"basalt/tests/interop/client-go/internal/launch"

	"github.com/pingcap/log"
	"github.com/tikv/client-go/v2/txnkv"
)

const writePause = 20 * time.Millisecond

// load has a writer per region. Each transaction adds a key, and needs both PD and the region's leader.
type load struct {
	client  *txnkv.Client
	writers sync.WaitGroup
	done    atomic.Bool
	counts  [regionCount]atomic.Int64

	mutex      sync.Mutex
	longestGap time.Duration
}

func startLoad(c *cluster, dir string) *load {
	os.Setenv("ETCD_CLIENT_DEBUG", "error")
	logger, properties, err := log.InitLogger(&log.Config{Level: "info", File: log.FileLogConfig{Filename: filepath.Join(dir, "client.log")}})
	check.Must(err, "the client's log")
	log.ReplaceGlobals(logger, properties)
	client, err := txnkv.NewClient(launch.Addresses(c.Members))
	check.Must(err, "a client")
	l := &load{client: client}
	l.writers.Add(regionCount)
	for region := range regionCount {
		go l.write(region)
	}
	// The first writes also connect.
	l.takeLongestGap()
	return l
}

func key(region int, number int64) []byte { return fmt.Appendf(nil, "%s/%09d", prefix(region), number) }

func (l *load) write(region int) {
	defer l.writers.Done()
	for last := time.Now(); !l.done.Load(); time.Sleep(writePause) {
		next := key(region, l.counts[region].Load())
		txn, err := l.client.Begin()
		check.Must(err, "beginning a transaction")
		check.Must(txn.Set(next, next), "a write")
		check.Must(txn.Commit(context.Background()), "committing "+string(next))
		l.mutex.Lock()
		l.longestGap, last = max(l.longestGap, time.Since(last)), time.Now()
		l.mutex.Unlock()
		l.counts[region].Add(1)
	}
}

// takeLongestGap waits for a commit of every writer. It returns the longest time between two commits of one writer
// since the last call.
func (l *load) takeLongestGap() time.Duration {
	var before [regionCount]int64
	for region := range before {
		before[region] = l.counts[region].Load()
	}
	until("each region has a new write", writePause, func() error {
		for region, count := range before {
			if l.counts[region].Load() == count {
				return fmt.Errorf("%s has none", prefix(region))
			}
		}
		return nil
	})
	l.mutex.Lock()
	defer l.mutex.Unlock()
	gap := l.longestGap
	l.longestGap = 0
	return gap
}

// finish stops the writers, reads back all that they have committed, and returns the number of commits.
func (l *load) finish() (total int64) {
	l.done.Store(true)
	l.writers.Wait()
	txn, err := l.client.Begin()
	check.Must(err, "beginning a transaction")
	rows, err := txn.Iter(key(0, 0), nil)
	check.Must(err, "a scan")
	defer rows.Close()
	for region := range regionCount {
		for number := range l.counts[region].Load() {
			if !rows.Valid() {
				check.Fail("%s is lost", key(region, number))
			}
			check.Same("the next value", rows.Value(), key(region, number))
			check.Must(rows.Next(), "a scan")
			total++
		}
	}
	return total
}
