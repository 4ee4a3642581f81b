package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"syscall"
	"time"

	"basalt/tests/interop/client-go/internal/launch"
	"basalt/tests/interop/client-go/internal/wait"
)

const (
	narrowBytesPerSecond = 25e6 / 8
	largeValueBytes      = 6 << 20
	largeWriteLimit      = 15 * time.Second
	clockStep            = time.Hour
)

// kind is a fault of one server. Its name starts with "node-" or "pd-", which says what it applies to.
type kind struct {
	name, description string
	// run injects the fault, holds it and heals it. It leaves no disk frozen, even when it fails.
	run func(*fault, context.Context) error
}

var kinds = []kind{
	{"node-kill", "SIGKILL, then a restart", (*fault).kill},
	{"node-freeze", "SIGSTOP, then SIGCONT", (*fault).freeze},
	{"node-isolate", "cut off from all servers and the client", (*fault).isolate},
	{"node-partition", "cut off from the other nodes only", (*fault).partition},
	{"node-one-way", "sends to the other nodes but receives nothing, so the next leader commits its writes", (*fault).oneWay},
	{"node-without-pd", "cut off from PD only", (*fault).withoutPD},
	{"node-narrow", "a 6 MiB put at 25 Mbit/s to each other node; for a leader, also between those", (*fault).narrow},
	{"node-disk", "all disk writes hang (needs root)", (*fault).hangDisk},
	{"pd-kill", "SIGKILL, then a restart", (*fault).kill},
	{"pd-freeze", "SIGSTOP, then SIGCONT", (*fault).freeze},
	{"pd-isolate", "cut off from all servers and the client", (*fault).isolate},
	{"pd-partition", "cut off from the other members only", (*fault).partition},
	{"pd-disk", "all disk writes hang (needs root)", (*fault).hangDisk},
	{"pd-clock-back", "the wall clock steps back an hour; a follower then becomes the leader", (*fault).clockBack},
	{"pd-clock-forward", "the wall clock steps forward an hour; a follower then becomes the leader", (*fault).clockForward},
	{"pd-replace", "killed, removed, and replaced by a new member at a new address", (*fault).replace},
}

func (k kind) onPD() bool       { return strings.HasPrefix(k.name, "pd-") }
func (k kind) needsDisk() bool  { return strings.HasSuffix(k.name, "-disk") }
func (k kind) needsClock() bool { return strings.Contains(k.name, "-clock-") }

// matching returns the kinds whose names contain one of the comma-separated words.
func matching(words string) (found []kind, err error) {
	list := strings.FieldsFunc(words, func(r rune) bool { return r == ',' })
	for _, word := range list {
		if !slices.ContainsFunc(kinds, func(k kind) bool { return strings.Contains(k.name, word) }) {
			return nil, fmt.Errorf("no fault kind matches %q; -h lists them", word)
		}
	}
	for _, k := range kinds {
		if slices.ContainsFunc(list, func(word string) bool { return strings.Contains(k.name, word) }) {
			found = append(found, k)
		}
	}
	return found, nil
}

// fault is one use of a kind.
type fault struct {
	*harness
	target *launch.Server
	// peers are the other nodes for a node, and the other members for a PD member.
	peers []string
	// missed describes a requirement of this kind that the cluster did not meet.
	missed string
}

func (f *fault) kill(ctx context.Context) error {
	f.target.Stop(syscall.SIGKILL)
	if err := wait.Sleep(ctx, *hold); err != nil {
		return err
	}
	return f.cluster.StartServer(f.target)
}

func (f *fault) freeze(ctx context.Context) error {
	if err := f.target.Signal(syscall.SIGSTOP); err != nil {
		return err
	}
	return errors.Join(wait.Sleep(ctx, *hold), f.target.Signal(syscall.SIGCONT))
}

func (f *fault) cut(ctx context.Context, links ...link) error {
	f.cluster.network.cut(links...)
	// These swaps reach a leader that does not know of the cut yet.
	awaitSwaps := f.registers.swapNewKeys(ctx, f.stock)
	defer awaitSwaps()
	defer f.cluster.network.heal()
	return wait.Sleep(ctx, *hold)
}

func (f *fault) isolate(ctx context.Context) error {
	return f.cut(ctx, both(f.target.Name, append(names(f.cluster.All, f.target), client))...)
}

func (f *fault) partition(ctx context.Context) error {
	return f.cut(ctx, both(f.target.Name, f.peers)...)
}

func (f *fault) oneWay(ctx context.Context) error {
	return f.cut(ctx, link{f.peers[0], f.target.Name}, link{f.peers[1], f.target.Name})
}

func (f *fault) withoutPD(ctx context.Context) error {
	return f.cut(ctx, both(f.target.Name, names(f.cluster.Members, nil))...)
}

func (f *fault) narrow(ctx context.Context) error {
	links := both(f.target.Name, f.peers)
	// With a wide link left, a leader that the put unseats would hide behind its successor.
	if t := f.cluster.topology.Load(); t.region(largePrefix).Leader.Store == t.store(f.target) {
		links = append(links, both(f.peers[0], f.peers[1:])...)
	}
	f.cluster.network.narrow(narrowBytesPerSecond, links...)
	defer f.cluster.network.heal()
	end := time.Now().Add(*hold)
	value := make([]byte, largeValueBytes)
	for i := range value {
		value[i] = byte(f.random.Uint32())
	}
	limited, cancel := context.WithTimeout(ctx, largeWriteLimit)
	defer cancel()
	if err := f.stock.raw.Put(limited, []byte(largePrefix+"/large"), value); err != nil && ctx.Err() == nil {
		f.missed = fmt.Sprintf("the 6 MiB put did not succeed in %v: %.200v", largeWriteLimit, err)
	}
	return wait.Sleep(ctx, time.Until(end))
}

// hangDisk lasts twice as long as other faults, because PD may serve for seconds before it needs its disk.
func (f *fault) hangDisk(ctx context.Context) error {
	if err := f.cluster.disks[f.target].freeze(); err != nil {
		return err
	}
	awaitSwaps := f.registers.swapNewKeys(ctx, f.stock)
	defer awaitSwaps()
	return errors.Join(wait.Sleep(ctx, 2**hold), f.cluster.disks[f.target].thaw())
}

func (f *fault) replace(ctx context.Context) error {
	end := time.Now().Add(*hold)
	f.target.Stop(syscall.SIGKILL)
	if err := f.cluster.replace(ctx, f.target); err != nil {
		return err
	}
	return wait.Sleep(ctx, time.Until(end))
}

// stepClock steps the target's clock and makes it the leader. Locks expire by the physical part of timestamps, so that
// must keep advancing.
func (f *fault) stepClock(ctx context.Context, step time.Duration) error {
	if err := f.cluster.clock(f.target).set(step); err != nil {
		return err
	}
	err := until(ctx, f.target.Name+" leads", func() error {
		if leader, err := f.cluster.leader(); err != nil || leader == f.target {
			return err
		}
		return errors.Join(errors.New("another member leads"), f.cluster.send(http.MethodPost, "leader/transfer/"+f.target.Name, nil))
	})
	if err != nil {
		return err
	}
	first, err := f.direct.physicalTime(ctx)
	if err := errors.Join(err, wait.Sleep(ctx, *hold)); err != nil {
		return err
	}
	last, err := f.direct.physicalTime(ctx)
	if advance := last.Sub(first); err == nil && advance < *hold/2 {
		f.missed = fmt.Sprintf("the physical part of timestamps advanced by %v in %v", advance, *hold)
	}
	return err
}

func (f *fault) clockBack(ctx context.Context) error {
	if err := f.stepClock(ctx, -clockStep); err != nil {
		return err
	}
	return f.cluster.clock(f.target).set(0)
}

// clockForward also checks that timestamps ignore the step, which no node confirms.
func (f *fault) clockForward(ctx context.Context) error {
	if err := f.stepClock(ctx, clockStep); err != nil {
		return err
	}
	now, err := f.direct.physicalTime(ctx)
	if lead := time.Until(now); err == nil && lead > clockStep/2 {
		f.missed = fmt.Sprintf("timestamps followed the clock of %s, and are %v ahead", f.target.Name, lead)
	}
	return errors.Join(err, f.cluster.clock(f.target).set(0))
}
