package main

import (
	"slices"
	"strings"
	"testing"
)

func TestLedger(t *testing.T) {
	opening := accounts{"a": {Balance: openingBalance}, "b": {Balance: openingBalance}}
	moved := accounts{"a": {openingBalance - 1, 1, 7}, "b": {openingBalance + 1, 1, 7}}
	for _, test := range []struct {
		name     string
		expected []string
		history  func(*ledger)
	}{
		{"a read after a commit sees it", nil, func(l *ledger) { l.committed(moved); l.audited(9, l.floor(), moved) }},
		{"a read that began earlier misses it", nil, func(l *ledger) { floor := l.floor(); l.committed(moved); l.audited(9, floor, opening) }},
		{"a read that began later misses it", []string{"stale read"}, func(l *ledger) { l.committed(moved); l.audited(9, l.floor(), opening) }},
		{"half of a transfer is visible", []string{"wrong total"}, func(l *ledger) { l.audited(9, nil, accounts{"a": moved["a"], "b": opening["b"]}) }},
		{"two commits write one version", []string{"lost update"}, func(l *ledger) { l.committed(moved); l.committed(accounts{"a": {0, 1, 8}}) }},
		{"a conflict, then its writes", []string{"aborted read"}, func(l *ledger) { l.conflicted(7); l.read(9, nil, moved) }},
		{"writes, then their conflict", []string{"aborted read"}, func(l *ledger) { l.read(9, nil, moved); l.conflicted(7) }},
	} {
		var reported []string
		test.history(newLedger(func(format string, _ ...any) { reported = append(reported, strings.Split(format, ":")[0]) }))
		if !slices.Equal(slices.Compact(reported), test.expected) {
			t.Errorf("%s: reported %q, expected %q", test.name, reported, test.expected)
		}
	}
}
