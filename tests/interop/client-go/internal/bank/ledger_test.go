package bank

import (
	"slices"
	"testing"
)

func TestLedger(t *testing.T) {
	opening := Accounts{"a": {Balance: openingBalance}, "b": {Balance: openingBalance}}
	moved := Accounts{"a": {openingBalance - 1, 1, 7}, "b": {openingBalance + 1, 1, 7}}
	commit := func(l *ledger, written Accounts) { l.committed(written, Receipt{}) }
	for _, test := range []struct {
		name     string
		expected reports
		history  func(*ledger)
	}{
		{"a read after a commit sees it", nil, func(l *ledger) { commit(l, moved); l.audited(9, l.floor(), moved) }},
		{"a read that began earlier misses it", nil, func(l *ledger) { floor := l.floor(); commit(l, moved); l.audited(9, floor, opening) }},
		{"a read that began later misses it", reports{"stale read"}, func(l *ledger) { commit(l, moved); l.audited(9, l.floor(), opening) }},
		{"a read misses what an earlier read saw", reports{"stale read"}, func(l *ledger) { l.audited(8, nil, moved); l.audited(9, l.floor(), opening) }},
		{"one version rises alone", reports{"partial transfer"}, func(l *ledger) { l.audited(9, nil, Accounts{"a": {openingBalance, 1, 7}, "b": opening["b"]}) }},
		{"a transfer creates money", reports{"wrong total"}, func(l *ledger) { l.audited(9, nil, Accounts{"a": moved["b"], "b": moved["b"]}) }},
		{"half of a transfer is visible", reports{"wrong total", "partial transfer"}, func(l *ledger) { l.audited(9, nil, Accounts{"a": moved["a"], "b": opening["b"]}) }},
		{"two commits write one version", reports{"lost update"}, func(l *ledger) { commit(l, moved); commit(l, Accounts{"a": {0, 1, 8}}) }},
		{"a conflict, then its writes", reports{"aborted read"}, func(l *ledger) { l.conflicted(7); l.read(9, nil, moved) }},
		{"writes, then their conflict", reports{"aborted read"}, func(l *ledger) { l.read(9, nil, moved); l.conflicted(7) }},
	} {
		var reported reports
		test.history(newLedger(reported.add))
		if !slices.Equal(reported, test.expected) {
			t.Errorf("%s: reported %q, expected %q", test.name, reported, test.expected)
		}
	}
}
