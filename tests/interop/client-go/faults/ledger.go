package main

import (
	"maps"
	"sync"
)

const openingBalance = 1000

// account is the value of a bank key. Each transfer raises Version by one and sets Writer to its start_ts.
type account struct {
	Balance, Version int
	Writer           uint64
}

// accounts maps keys to their values.
type accounts map[string]account

type accountVersion struct {
	key     string
	version int
}

// ledger checks the bank's reads against the commits that the client reported.
type ledger struct {
	mutex sync.Mutex
	// acknowledged is the highest version of each account whose commit has returned.
	acknowledged map[string]int
	// writers has the transaction that wrote each version that was read or acknowledged.
	writers map[accountVersion]uint64
	// visible and aborted are the transactions whose writes were read, and those that reported a write conflict.
	visible, aborted map[uint64]bool
	report           func(format string, arguments ...any)
}

func newLedger(report func(string, ...any)) *ledger {
	return &ledger{acknowledged: map[string]int{}, writers: map[accountVersion]uint64{}, visible: map[uint64]bool{},
		aborted: map[uint64]bool{}, report: report}
}

// floor returns the versions that a transaction must see if it begins after this call.
func (l *ledger) floor() map[string]int {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return maps.Clone(l.acknowledged)
}

func (l *ledger) noteWriter(key string, a account) {
	version := accountVersion{key, a.Version}
	if other, found := l.writers[version]; found && other != a.Writer {
		l.report("lost update: transactions %d and %d both wrote version %d of %s", other, a.Writer, a.Version, key)
	}
	l.writers[version] = a.Writer
}

func (l *ledger) read(ts uint64, floor map[string]int, found accounts) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	for key, a := range found {
		if a.Version < floor[key] {
			l.report("stale read: transaction %d read version %d of %s after version %d was acknowledged", ts, a.Version, key, floor[key])
		}
		if l.aborted[a.Writer] && !l.visible[a.Writer] {
			l.report("aborted read: transaction %d reported a write conflict, but its write of %s is visible", a.Writer, key)
		}
		l.visible[a.Writer] = true
		l.noteWriter(key, a)
	}
}

// audited takes a snapshot of all accounts.
func (l *ledger) audited(ts uint64, floor map[string]int, found accounts) {
	l.read(ts, floor, found)
	total := 0
	for _, a := range found {
		total += a.Balance
	}
	if expected := len(found) * openingBalance; total != expected {
		l.report("wrong total: the snapshot at %d has %d instead of %d: %v", ts, total, expected, found)
	}
}

func (l *ledger) committed(written accounts) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	for key, a := range written {
		l.acknowledged[key] = max(l.acknowledged[key], a.Version)
		l.noteWriter(key, a)
	}
}

func (l *ledger) conflicted(ts uint64) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if l.aborted[ts] = true; l.visible[ts] {
		l.report("aborted read: transaction %d reported a write conflict, but its writes are visible", ts)
	}
}
