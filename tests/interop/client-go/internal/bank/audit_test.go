package bank

import (
	"slices"
	"strings"
	"testing"
)

// reports collects the kinds of the wrong responses, with which their messages start.
type reports []string

func (r *reports) add(format string, _ ...any) {
	kind, _, _ := strings.Cut(format, ":")
	*r = slices.Compact(append(*r, kind))
}

func TestReconcile(t *testing.T) {
	const a, b, key = "city/account/00", "city/account/01", "city/record/1"
	opening := Accounts{a: {Balance: openingBalance}, b: {Balance: openingBalance}}
	moved := Accounts{a: {openingBalance - 3, 1, 7}, b: {openingBalance + 3, 1, 7}}
	movedBack := Accounts{a: {openingBalance, 2, 8}, b: {openingBalance, 2, 8}}
	recorded := map[string][]byte{key: []byte(`{"From":0,"To":1,"Amount":3}`)}
	receipts := []Receipt{{Key: key}}
	for _, test := range []struct {
		name     string
		accounts Accounts
		records  map[string][]byte
		receipts []Receipt
		expected reports
	}{
		{"an acknowledged transfer", moved, recorded, receipts, nil},
		{"a transfer whose response was lost", moved, recorded, nil, nil},
		{"a receipt without its transfer", opening, nil, receipts, reports{"lost transfer"}},
		{"a record without its balances", opening, recorded, receipts, reports{"unexplained balance"}},
		{"balances without their record", moved, nil, nil, reports{"unexplained balance"}},
		{"unrecorded transfers that cancel out", movedBack, nil, nil, reports{"unexplained balance"}},
		{"a record of an unknown account", opening, map[string][]byte{key: []byte(`{"To":2}`)}, nil, reports{"wrong value"}},
	} {
		var reported reports
		New([]string{"city"}, 2, reported.add).reconcile(test.accounts, test.records, test.receipts)
		if !slices.Equal(reported, test.expected) {
			t.Errorf("%s: reported %q, expected %q", test.name, reported, test.expected)
		}
	}
}

func TestAnAbsentAccountIsWrong(t *testing.T) {
	var reported reports
	b := New([]string{"city"}, 1, reported.add)
	b.decodeAccounts(b.keys(), nil)
	if !slices.Equal(reported, reports{"wrong value"}) {
		t.Errorf("reported %q", reported)
	}
}
