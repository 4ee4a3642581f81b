package bank

import (
	"maps"
	"slices"
	"sync"
)

const openingBalance = 1000

// Account is the value of an account's key. Each transfer raises Version by one and sets Writer to its start_ts.
type Account struct {
	Balance, Version int
	Writer           uint64
}

// Accounts maps keys to their values.
type Accounts map[string]Account

// Transfers counts those in a snapshot of all accounts.
func (a Accounts) Transfers() int {
	_, versions := a.sums()
	return versions / 2
}

func (a Accounts) sums() (balances, versions int) {
	for _, account := range a {
		balances, versions = balances+account.Balance, versions+account.Version
	}
	return balances, versions
}

type accountVersion struct {
	key     string
	version int
}

// ledger checks the bank's reads against earlier reads, and the commits that the client reported.
type ledger struct {
	mutex sync.Mutex
	// highest is the highest version of each account that was read or acknowledged.
	highest map[string]int
	// writers has the transaction that wrote each version that was read or acknowledged.
	writers map[accountVersion]uint64
	// visible and aborted are the transactions whose writes were read, and those that reported a write conflict.
	visible, aborted map[uint64]bool
	receipts         []Receipt
	report           func(format string, arguments ...any)
}

func newLedger(report func(string, ...any)) *ledger {
	return &ledger{highest: map[string]int{}, writers: map[accountVersion]uint64{}, visible: map[uint64]bool{},
		aborted: map[uint64]bool{}, report: report}
}

// floor returns the versions that a transaction must see if it begins after this call.
func (l *ledger) floor() map[string]int {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return maps.Clone(l.highest)
}

func (l *ledger) receiptsSoFar() []Receipt {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return slices.Clip(l.receipts)
}

func (l *ledger) recordVersion(key string, a Account) {
	version := accountVersion{key, a.Version}
	if other, found := l.writers[version]; found && other != a.Writer {
		l.report("lost update: transactions %d and %d both wrote version %d of %s", other, a.Writer, a.Version, key)
	}
	l.writers[version] = a.Writer
	l.highest[key] = max(l.highest[key], a.Version)
}

func (l *ledger) read(ts uint64, floor map[string]int, found Accounts) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	for key, a := range found {
		if a.Version < floor[key] {
			l.report("stale read: transaction %d read version %d of %s after version %d was read or acknowledged", ts, a.Version, key, floor[key])
		}
		if l.aborted[a.Writer] && !l.visible[a.Writer] {
			l.report("aborted read: transaction %d reported a write conflict, but its write of %s is visible", a.Writer, key)
		}
		l.visible[a.Writer] = true
		l.recordVersion(key, a)
	}
}

// audited takes a snapshot of all accounts.
func (l *ledger) audited(ts uint64, floor map[string]int, found Accounts) {
	l.read(ts, floor, found)
	total, versions := found.sums()
	if expected := len(found) * openingBalance; total != expected {
		l.report("wrong total: the snapshot at %d has %d instead of %d: %v", ts, total, expected, found)
	}
	// Each transfer raises two versions.
	if versions%2 != 0 {
		l.report("partial transfer: the versions in the snapshot at %d add up to %d: %v", ts, versions, found)
	}
}

func (l *ledger) committed(written Accounts, receipt Receipt) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.receipts = append(l.receipts, receipt)
	for key, a := range written {
		l.recordVersion(key, a)
	}
}

func (l *ledger) conflicted(ts uint64) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if l.aborted[ts] = true; l.visible[ts] {
		l.report("aborted read: transaction %d reported a write conflict, but its writes are visible", ts)
	}
}
