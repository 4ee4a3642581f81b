package main

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"basalt/tests/interop/client-go/internal/txns"
	"basalt/tests/interop/client-go/internal/verdict"

	"github.com/anishathalye/porcupine"
)

// The linearizability search is bounded for each key and in total. A key that it cannot decide fails the run.
const (
	searchLimitPerKey = 10 * time.Second
	searchLimit       = 2 * time.Minute
)

func (r round) met() bool { return slices.Max(r.outages[:]) <= outageLimit && r.missed == "" }

func (r round) String() string {
	text := "longest outage:"
	for column, outage := range r.outages {
		text += fmt.Sprintf(" %s %.1f s,", columnNames[column], outage.Seconds())
	}
	if text = strings.TrimSuffix(text, ","); !r.met() {
		text = strings.TrimSuffix("MISS "+text+"; "+r.missed, "; ")
	}
	return text
}

// printOutages prints the worst round of each kind and role.
func (h *harness) printOutages(selected []kind, roles []string) {
	fmt.Printf("\nLongest time without a successful write in a region, in seconds. A write starts every %v.\n", probeInterval)
	fmt.Printf("server: plain gRPC to all replicas at once. client: client-go with a %v deadline and pd-server-timeout = 1.\n\n", *deadline)
	fmt.Printf("      %-17s %-9s %6s  %s\n", "fault", "target", "rounds", strings.Join(columnNames[:], "  "))
	for _, k := range selected {
		for _, role := range roles {
			worst, count := round{}, 0
			for _, r := range h.rounds {
				if r.kind == k.name && r.role == role {
					count++
					worst.missed = max(worst.missed, r.missed)
					for column, outage := range r.outages {
						worst.outages[column] = max(worst.outages[column], outage)
					}
				}
			}
			line := fmt.Sprintf("%-4s  %-17s %-9s %6d", map[bool]string{true: "ok", false: "MISS"}[count > 0 && worst.met()], k.name, role, count)
			for _, outage := range worst.outages {
				line += fmt.Sprintf("  %10.1f", outage.Seconds())
			}
			fmt.Println(strings.TrimSpace(line + "  " + worst.missed))
		}
	}
	fmt.Println()
}

func (h *harness) judgeRounds(v *verdict.List) {
	var server, client time.Duration
	missed := 0
	for _, r := range h.rounds {
		server = max(server, r.outages[serverRaw], r.outages[serverTxn])
		client = max(client, r.outages[clientRaw], r.outages[clientTxn])
		if r.missed != "" {
			missed++
		}
	}
	v.Add(server <= outageLimit, "servers take writes again within 3 s", "at most %.2f s in %d faults", server.Seconds(), len(h.rounds))
	v.Add(client <= outageLimit, "client-go writes again within 3 s", "at most %.2f s", client.Seconds())
	v.Add(missed == 0, "large puts succeed, timestamps advance", "%d misses", missed)
}

func (h *harness) judgeBank(v *verdict.List) {
	receipts, commits, pessimistic := h.bank.Receipts(), map[txns.Protocol]int{}, 0
	for _, receipt := range receipts {
		commits[receipt.Protocol]++
		if receipt.Pessimistic {
			pessimistic++
		}
	}
	v.Add(h.wrongAnswers.Load() == 0, "bank reads and timestamps are right", "%d wrong; %d audits, %d transfers", h.wrongAnswers.Load(), h.bank.audits.Load(), len(receipts))
	two, async, one := commits[txns.TwoPhase], commits[txns.AsyncCommit], commits[txns.OnePhase]
	v.Add(min(two, async, one, pessimistic) > 0, "every commit protocol was used", "%d 2PC, %d async commit, %d 1PC; %d pessimistic", two, async, one, pessimistic)
}

// judgeRegisters saves the raw history, and Porcupine's drawing of each key that is not linearizable.
func (h *harness) judgeRegisters(v *verdict.List) error {
	saved, err := createJournal(filepath.Join(h.cluster.Dir, "raw.jsonl"))
	if err != nil {
		return err
	}
	repeats := 0
	for _, c := range h.registers.history {
		saved.write(c)
		if c.repeatedAfterLoss() {
			repeats++
		}
	}
	results, end := map[porcupine.CheckResult]int{}, time.Now().Add(searchLimit)
	keys, calls := byKey(h.registers.history)
	for _, key := range keys {
		// A limit of zero would mean no limit.
		limit := max(min(searchLimitPerKey, time.Until(end)), time.Millisecond)
		result, info := porcupine.CheckOperationsVerbose(registerModel, operations(calls[key]), limit)
		if results[result]++; result == porcupine.Ok {
			continue
		}
		drawing := filepath.Join(h.cluster.Dir, strings.ReplaceAll(key, "/", "-")+".html")
		if err := porcupine.VisualizePath(registerModel, info, drawing); err != nil {
			return err
		}
		fmt.Printf("the history of %s is %s: see %s\n", key, strings.ToLower(string(result)), drawing)
		if c, found := appliedDespiteFailure(calls[key]); found {
			fmt.Printf("    the swap to %s at %.1f s was applied but reported as not done, after: %s\n", c.Value, c.Began.Seconds(), c.Attempts[0].RegionError)
		}
	}
	v.Add(len(keys) > 0 && results[porcupine.Ok] == len(keys), "raw calls are linearizable", "%d keys, %d illegal, %d undecided; %d calls, %d failed, %d repeated after a lost response",
		len(keys), results[porcupine.Illegal], results[porcupine.Unknown], len(h.registers.history), len(h.registers.history)-h.registers.succeeded, repeats)
	return saved.close()
}
