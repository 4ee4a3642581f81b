package bank

import (
	"context"
	"encoding/json"
	"maps"
	"slices"
	"strings"

	"basalt/tests/interop/client-go/internal/txns"

	"github.com/tikv/client-go/v2/kv"
)

// Audit reads all accounts into t.Read, and checks them with the ledger.
func (t *Txn) Audit(ctx context.Context) error {
	values, err := t.KV.BatchGet(ctx, t.bank.keys())
	if err == nil {
		t.audit(values)
	}
	return err
}

func (t *Txn) audit(values map[string][]byte) {
	t.Read = t.bank.decodeAccounts(t.bank.keys(), values)
	t.bank.ledger.audited(t.KV.StartTS(), t.floor, t.Read)
}

// CheckBooks is an audit that also reads the records. The receipts must be older than the transaction.
func (t *Txn) CheckBooks(ctx context.Context, receipts []Receipt) error {
	if err := t.Audit(ctx); err != nil {
		return err
	}
	records := map[string][]byte{}
	for _, branch := range t.bank.branches {
		prefix := []byte(recordPrefix(branch))
		err := txns.Scan(t.KV, prefix, kv.PrefixNextKey(prefix), func(key, value []byte) { records[string(key)] = value })
		if err != nil {
			return err
		}
	}
	t.bank.reconcile(t.Read, records, receipts)
	return nil
}

// CheckKeyspace checks the books with one scan that has no bounds. The client must see no keys but this bank's.
func (t *Txn) CheckKeyspace() error {
	values, records, count := map[string][]byte{}, map[string][]byte{}, 0
	err := txns.Scan(t.KV, nil, nil, func(key, value []byte) {
		if t.bank.isRecord(string(key)) {
			records[string(key)] = value
		} else {
			values[string(key)] = value
			count++
		}
	})
	if err != nil {
		return err
	}
	if count != t.bank.Size() {
		t.bank.report("wrong keys: the scan at %d has %d accounts instead of %d", t.KV.StartTS(), count, t.bank.Size())
	}
	t.audit(values)
	t.bank.reconcile(t.Read, records, nil)
	return nil
}

func (b *Bank) isRecord(key string) bool {
	return slices.ContainsFunc(b.branches, func(branch string) bool { return strings.HasPrefix(key, recordPrefix(branch)) })
}

// reconcile checks the accounts and the records of one snapshot. A record may lack a receipt, because a commit can take
// effect although its response is lost.
func (b *Bank) reconcile(accounts Accounts, records map[string][]byte, receipts []Receipt) {
	for _, receipt := range receipts {
		if _, found := records[receipt.Key]; !found {
			b.report("lost transfer: %+v was acknowledged, but has no record", receipt)
		}
	}
	rest := maps.Clone(accounts)
	undo := func(number, change int) {
		key := string(b.Key(number))
		rest[key] = Account{Balance: rest[key].Balance - change, Version: rest[key].Version - 1}
	}
	for key, value := range records {
		var r record
		if json.Unmarshal(value, &r) != nil || min(r.From, r.To) < 0 || max(r.From, r.To) >= b.Size() {
			b.report("wrong value: %s has %q, which no transaction wrote", key, value)
			continue
		}
		undo(r.From, -r.Amount)
		undo(r.To, r.Amount)
	}
	for key, account := range rest {
		if account != (Account{Balance: openingBalance}) {
			b.report("unexplained balance: without the recorded transfers, %s would be %+v", key, account)
		}
	}
}
