package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"basalt/tests/interop/client-go/internal/bank"
	"basalt/tests/interop/client-go/internal/launch"
	"basalt/tests/interop/client-go/internal/wait"

	"github.com/tikv/client-go/v2/config"
	"google.golang.org/grpc"
)

const (
	rawWorkers  = 8
	bankWorkers = 6
	// calm follows each fault. It covers the clients' longest wait before they reconnect.
	calm = 3 * time.Second
)

// round is the result of one fault.
type round struct {
	kind, role string
	outages    [columns]time.Duration
	missed     string
}

// harness runs the workloads and the probes, and injects one fault at a time.
type harness struct {
	cluster *cluster
	random  *rand.Rand
	// stock has default settings and outwaits each fault. tuned is set up as a latency-critical user would.
	stock, tuned *clients
	direct       *direct
	probes       []*probe
	registers    *registers
	bank         *teller
	rounds       []round
	wrongAnswers atomic.Int64
	// lag is the longest delay of this program's own timer in the current round, in nanoseconds.
	lag atomic.Int64
}

func say(format string, arguments ...any) {
	fmt.Printf("%s %7.1f  %s\n", time.Now().UTC().Format("15:04:05.000"), elapsed().Seconds(), fmt.Sprintf(format, arguments...))
}

func (h *harness) wrongAnswer(format string, arguments ...any) {
	if h.wrongAnswers.Add(1) <= 20 {
		say("WRONG: "+format, arguments...)
	}
}

func (h *harness) connect(ctx context.Context) (err error) {
	pd := launch.Addresses(h.cluster.Members)
	if h.stock, err = connect(ctx, pd, config.DefaultPDClient().PDServerTimeout, 2**hold+calm); err != nil {
		return err
	}
	if h.tuned, err = connect(ctx, pd, 1, *deadline); err != nil {
		return err
	}
	// A call that misses its deadline makes client-go avoid that store for a second, even if it only waited for a lock.
	// The probes therefore do not share a client with the bank.
	probing, err := connect(ctx, pd, 1, *deadline)
	if err != nil {
		return err
	}
	h.direct = &direct{topology: h.cluster.topology.Load, clusterID: h.stock.raw.ClusterID(), report: h.wrongAnswer,
		connections: map[string]*grpc.ClientConn{}}
	h.probes = newProbes(h.direct, probing)
	return nil
}

// startLoad returns a function that ends the load and waits for it.
func (h *harness) startLoad(ctx context.Context, probeFailures *journal) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var group sync.WaitGroup
	spawn := func(work func()) {
		group.Go(func() {
			work()
		})
	}
	for worker := range rawWorkers + bankWorkers {
		c, random := []*clients{h.stock, h.tuned}[worker%2], rand.New(rand.NewPCG(*seed, uint64(worker+1)))
		spawn(func() {
			for wait.Sleep(ctx, time.Duration(random.IntN(200))*time.Millisecond) == nil {
				switch {
				case worker < rawWorkers:
					h.registers.step(ctx, c, worker, random)
				case worker < rawWorkers+2:
					h.bank.audit(ctx, c)
				default:
					h.bank.transfer(ctx, c, random)
				}
			}
		})
	}
	for _, p := range h.probes {
		spawn(func() { p.run(ctx, probeFailures) })
	}
	spawn(func() {
		const tick = 50 * time.Millisecond
		for last := elapsed(); wait.Sleep(ctx, tick) == nil; last = elapsed() {
			h.lag.Store(max(h.lag.Load(), int64(elapsed()-last-tick)))
		}
	})
	return func() {
		cancel()
		group.Wait()
	}
}

// awaitProgress waits until every probe and workload has succeeded once more.
func (h *harness) awaitProgress(ctx context.Context) error {
	now, raw, transfers, audits := elapsed(), h.registers.progress(), len(h.bank.Receipts()), h.bank.audits.Load()
	return until(ctx, "all workloads make progress", func() error {
		for _, p := range h.probes {
			if !p.succeededAfter(now) {
				return fmt.Errorf("probe %s fails: see probes.jsonl", p.name)
			}
		}
		if h.registers.progress() == raw || len(h.bank.Receipts()) == transfers || h.bank.audits.Load() == audits {
			return errors.New("raw calls, transfers or audits fail: see raw.jsonl and bank.jsonl")
		}
		return nil
	})
}

// prepare chooses the target. A node as "leader" leads five of the seven regions, and as "follower" none.
// The schedulers resume a few seconds into the fault, so that it meets these leaders.
func (h *harness) prepare(ctx context.Context, k kind, role string) (*fault, error) {
	nodes := slices.Clone(h.cluster.Nodes)
	h.random.Shuffle(len(nodes), func(i, j int) { nodes[i], nodes[j] = nodes[j], nodes[i] })
	layout := nodes
	if !k.onPD() && role == "leader" {
		layout = []*launch.Server{nodes[0], nodes[0], nodes[1], nodes[0], nodes[0], nodes[0], nodes[2]}
	} else if !k.onPD() {
		layout = nodes[1:]
	}
	if err := until(ctx, "the leaders are in place", func() error { return h.cluster.placeLeaders(layout) }); err != nil {
		return nil, err
	}
	h.registers.nextKeys()
	if err := errors.Join(h.awaitProgress(ctx), wait.Sleep(ctx, time.Duration(h.random.IntN(500))*time.Millisecond)); err != nil {
		return nil, err
	}
	if err := until(ctx, "the pause is shortened", func() error { return h.cluster.pauseSchedulers(4) }); err != nil {
		return nil, err
	}
	if !k.onPD() {
		return &fault{harness: h, target: nodes[0], peers: names(nodes, nodes[0])}, nil
	}
	var target *launch.Server
	if err := until(ctx, "PD has a leader", func() (err error) { target, err = h.cluster.leader(); return err }); err != nil {
		return nil, err
	}
	if members := h.cluster.Members; role == "follower" {
		target = members[(slices.Index(members, target)+1+h.random.IntN(2))%len(members)]
	}
	return &fault{harness: h, target: target, peers: names(h.cluster.Members, target)}, nil
}

// inject runs one fault. Outages count from its start until the cluster has recovered from its healing.
func (h *harness) inject(ctx context.Context, k kind, role string) error {
	f, err := h.prepare(ctx, k, role)
	if err != nil {
		return err
	}
	say("%s of %s, a %s (raw keys */register/%d)", k.name, f.target.Name, role, h.registers.generation)
	h.lag.Store(0)
	from := elapsed()
	if err = k.run(f, ctx); err == nil {
		err = errors.Join(wait.Sleep(ctx, calm), until(ctx, "the cluster is healthy", h.cluster.healthy))
	}
	if err == nil {
		err = h.awaitProgress(ctx)
	}
	result, to := round{kind: k.name, role: role, missed: f.missed}, elapsed()
	for _, p := range h.probes {
		result.outages[p.column] = max(result.outages[p.column], p.outage(from, to))
	}
	h.rounds = append(h.rounds, result)
	say("    %v; own lag %.1f s", result, time.Duration(h.lag.Load()).Seconds())
	return err
}

// run takes the kinds in a random order, each in every role, until the time is over and each has had its turn.
func (h *harness) run(ctx context.Context, selected []kind, roles []string) (err error) {
	dir := h.cluster.Dir
	bankHistory, bankErr := createJournal(filepath.Join(dir, "bank.jsonl"))
	probeFailures, probeErr := createJournal(filepath.Join(dir, "probes.jsonl"))
	h.bank = &teller{Bank: bank.New(txnPrefixes, accountsPerRegion, h.wrongAnswer), journal: bankHistory}
	if err := errors.Join(bankErr, probeErr, logClientsTo(dir)); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, bankHistory.close(), probeFailures.close()) }()
	if err := h.cluster.start(ctx); err != nil {
		return err
	}
	if err := h.connect(ctx); err != nil {
		return err
	}
	if err := until(ctx, "the accounts are open", func() error { return h.bank.open(ctx, h.stock) }); err != nil {
		return err
	}
	stop := h.startLoad(ctx, probeFailures)
	defer stop()
	end := time.Now().Add(time.Duration(*minutes * float64(time.Minute)))
	for cycle := 0; cycle == 0 || time.Now().Before(end); cycle++ {
		for _, i := range h.random.Perm(len(selected) * len(roles)) {
			if cycle > 0 && time.Now().After(end) {
				break
			}
			if err := h.inject(ctx, selected[i/len(roles)], roles[i%len(roles)]); err != nil {
				return err
			}
		}
	}
	stop()
	if err := h.registers.readAll(ctx, h.stock); err != nil {
		return err
	}
	return until(ctx, "the books are read", func() error { return h.bank.checkBooks(ctx, h.stock) })
}
