package bank

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"strings"

	"basalt/tests/interop/client-go/internal/txns"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

// paddingBytesMax puts values on both sides of the length up to which a write record holds them.
const paddingBytesMax = 500

var protocols = []txns.Protocol{txns.TwoPhase, txns.AsyncCommit, txns.OnePhase}

// Transfer moves an amount between two different accounts.
type Transfer struct{ From, To, Amount int }

// record is stored by each transfer, in the branch of the account From.
type record struct {
	Transfer
	Padding string
}

func recordPrefix(branch string) string { return branch + "/record/" }

// Receipt describes an acknowledged transfer. The mirror's tests read its JSON.
type Receipt struct {
	// Key is that of the transfer's record.
	Key      string `json:"key"`
	CommitTS uint64 `json:"commit_ts"`
	// Protocol is the one that the client used in the end.
	Protocol    txns.Protocol `json:"protocol"`
	Pessimistic bool          `json:"pessimistic"`
}

// Keys returns the keys of a transfer's two accounts.
func (b *Bank) Keys(transfer Transfer) [][]byte {
	return [][]byte{b.Key(transfer.From), b.Key(transfer.To)}
}

// Move buffers the writes of a transfer. The values are what the transaction has read at the transfer's Keys.
func (t *Txn) Move(transfer Transfer, values map[string][]byte) error {
	keys := t.bank.Keys(transfer)
	t.Read, t.Written = t.bank.decodeAccounts(keys, values), Accounts{}
	t.bank.ledger.read(t.KV.StartTS(), t.floor, t.Read)
	for i, change := range []int{-transfer.Amount, transfer.Amount} {
		old := t.Read[string(keys[i])]
		account := Account{old.Balance + change, old.Version + 1, t.KV.StartTS()}
		t.Written[string(keys[i])] = account
		if err := set(t.KV, keys[i], account); err != nil {
			return err
		}
	}
	// Two clusters may allocate the same timestamp, so it would not make the key unique.
	t.recordKey = fmt.Sprintf("%s%016x", recordPrefix(t.bank.branch(transfer.From)), rand.Uint64())
	return set(t.KV, []byte(t.recordKey), record{transfer, strings.Repeat("n", rand.IntN(paddingBytesMax))})
}

// Commit follows Move, and tells the ledger the outcome.
func (t *Txn) Commit(ctx context.Context) (Receipt, error) {
	var info transaction.TxnInfo
	t.KV.SetCommitCallback(func(text string, _ error) {
		if err := json.Unmarshal([]byte(text), &info); err != nil {
			t.bank.report("wrong outcome: the client describes a commit as %q: %v", text, err)
		}
		t.Outcome = &info
	})
	if err := t.KV.Commit(ctx); err != nil {
		if tikverr.IsErrWriteConflict(err) {
			t.bank.ledger.conflicted(t.KV.StartTS())
		}
		return Receipt{}, err
	}
	receipt := Receipt{t.recordKey, info.CommitTS, txns.Protocol(info.TxnCommitMode), t.KV.IsPessimistic()}
	t.bank.ledger.committed(t.Written, receipt)
	return receipt, nil
}

// TransferAtRandom chooses a transfer and a commit protocol, and reads, moves and commits. A branch needs two accounts.
func (t *Txn) TransferAtRandom(ctx context.Context, random *rand.Rand) (Receipt, error) {
	b, protocol := t.bank, protocols[random.IntN(len(protocols))]
	protocol.Enable(t.KV)
	first, count := 0, b.Size()
	if protocol == txns.OnePhase {
		// One phase is possible only within a region.
		first, count = b.accountsPerBranch*random.IntN(len(b.branches)), b.accountsPerBranch
	}
	numbers := random.Perm(count)
	transfer := Transfer{first + numbers[0], first + numbers[1], 1 + random.IntN(9)}
	values, err := txns.ReadForUpdate(ctx, t.client, t.KV, b.Keys(transfer))
	if err != nil {
		return Receipt{}, err
	}
	if err := t.Move(transfer, values); err != nil {
		return Receipt{}, err
	}
	return t.Commit(ctx)
}
