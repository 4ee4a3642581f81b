package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
)

// registers is the raw workload: gets, puts and compare-and-swaps on one key in each raw region. No value is written by
// two calls. The keys change with each fault, which keeps the history of each key short.
type registers struct {
	mutex      sync.Mutex
	generation int
	values     int
	// latest is a recent value of each key, so that most swaps succeed.
	latest  map[string]string
	history []call
	// succeeded counts the calls without an error.
	succeeded int
}

func (r *registers) nextKeys() {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.generation++
}

func (r *registers) progress() int {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	return r.succeeded
}

func registerKey(prefix string, generation int) string {
	return fmt.Sprintf("%s/register/%d", prefix, generation)
}

func (r *registers) step(ctx context.Context, c *clients, worker int, random *rand.Rand) {
	r.mutex.Lock()
	one := call{Worker: worker, Key: registerKey(rawPrefixes[random.IntN(len(rawPrefixes))], r.generation)}
	if one.Verb = []verb{get, put, swap, swap}[random.IntN(4)]; one.Verb != get {
		r.values++
		one.Value = fmt.Sprint("v", r.values)
	}
	if one.Verb == swap {
		one.Expected = r.latest[one.Key]
	}
	r.mutex.Unlock()
	r.perform(ctx, c, one)
}

func (r *registers) perform(ctx context.Context, c *clients, one call) (err error) {
	ctx, cancel := context.WithTimeout(context.WithValue(ctx, attemptsKey{}, &one.Attempts), c.deadline)
	defer cancel()
	var found, expected []byte
	if one.Expected != "" {
		expected = []byte(one.Expected)
	}
	one.Began = elapsed()
	switch one.Verb {
	case get:
		found, err = c.raw.Get(ctx, []byte(one.Key))
	case put:
		err = c.raw.Put(ctx, []byte(one.Key), []byte(one.Value))
	case swap:
		found, one.Swapped, err = c.raw.CompareAndSwap(ctx, []byte(one.Key), expected, []byte(one.Value))
	}
	one.Ended, one.Found = elapsed(), string(found)

	r.mutex.Lock()
	defer r.mutex.Unlock()
	if err != nil {
		one.Error = fmt.Sprintf("failed: %.200v", err)
	} else {
		r.succeeded++
		r.latest[one.Key] = one.Found
		if one.Verb == put || one.Swapped {
			r.latest[one.Key] = one.Value
		}
	}
	r.history = append(r.history, one)
	return err
}

// swapNewKeys starts a swap in each raw region, on a key that no other call writes. No later write can hide a wrong
// outcome there.
func (r *registers) swapNewKeys(ctx context.Context, c *clients) (wait func()) {
	var group sync.WaitGroup
	for i, prefix := range rawPrefixes {
		one := call{Worker: rawWorkers + i, Key: registerKey(prefix, r.generation) + "/once", Verb: swap, Value: "once"}
		group.Go(func() {
			r.perform(ctx, c, one)
		})
	}
	return group.Wait
}

// readAll reads every key once more, so that a write which a later fault has lost shows in the history.
func (r *registers) readAll(ctx context.Context, c *clients) error {
	keys, _ := byKey(r.history)
	for _, key := range keys {
		if err := until(ctx, key+" is read", func() error { return r.perform(ctx, c, call{Verb: get, Key: key}) }); err != nil {
			return err
		}
	}
	return nil
}
