package main

import (
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
)

var (
	answered = attempt{}
	lost     = attempt{Lost: "connection reset"}
	refused  = attempt{RegionError: "stale_command"}
)

// during gives a call its period and its RPCs, which are all sent at its start.
func during(began, ended time.Duration, c call, attempts ...attempt) call {
	c.Began, c.Ended = began, ended
	for _, a := range attempts {
		a.Sent = began
		c.Attempts = append(c.Attempts, a)
	}
	return c
}

func read(at time.Duration, found string) call {
	return during(at, at+1, call{Verb: get, Found: found}, answered)
}

func TestLinearizability(t *testing.T) {
	putA, putB := call{Verb: put, Value: "a"}, call{Verb: put, Value: "b"}
	failedPut := call{Verb: put, Value: "a", Error: "deadline exceeded"}
	wonSwap := call{Verb: swap, Value: "a", Swapped: true}
	swapFindsItself := call{Verb: swap, Value: "a", Found: "a"}
	overwritten := []call{read(2, "a"), during(4, 5, putB, answered), read(6, "b"), read(10, "a")}
	for _, test := range []struct {
		name    string
		legal   bool
		history []call
	}{
		{"a read sees a swap", true, []call{during(0, 1, wonSwap, answered), read(2, "a")}},
		{"a read misses an acknowledged put", false, []call{during(0, 1, putA, answered), read(2, "")}},
		{"two swaps win", false, []call{during(0, 3, wonSwap, answered), during(1, 2, call{Verb: swap, Value: "b", Swapped: true}, answered)}},
		{"a swap loses although the value matches", false, []call{during(0, 1, call{Verb: swap, Value: "a"}, answered)}},
		{"a swap finds itself after a region error", false, []call{during(0, 1, swapFindsItself, refused, answered)}},
		{"a swap finds itself after a lost response", true, []call{during(0, 1, swapFindsItself, lost, answered)}},
		{"a put applies twice after a region error", false, append([]call{during(0, 9, putA, refused, answered)}, overwritten...)},
		{"a put applies twice after a lost response", true, append([]call{during(0, 9, putA, lost, answered)}, overwritten...)},
		{"a failed put applies twice with one lost response", false, append([]call{during(0, 9, failedPut, refused, lost)}, overwritten...)},
		{"a failed put applies late", true, []call{during(0, 1, failedPut, lost), read(2, ""), read(4, "a")}},
		{"a failed put never applies", true, []call{during(0, 1, failedPut, lost), read(2, "")}},
		{"a failed put applies before it is sent", false, []call{read(0, "a"), during(2, 3, failedPut, lost)}},
		{"a put applies without an RPC", false, []call{during(0, 1, failedPut), read(2, "a")}},
		{"a failed swap applies without a match", false, []call{during(0, 1, putB, answered), during(2, 3, call{Verb: swap, Value: "a", Error: "x"}, lost), read(4, "a")}},
	} {
		if legal := porcupine.CheckOperations(registerModel, operations(test.history)); legal != test.legal {
			t.Errorf("%s: linearizable is %v", test.name, legal)
		}
	}
}

func TestUnseenUnknownWritesAreLeftOut(t *testing.T) {
	history := []call{during(0, 1, call{Verb: put, Value: "a", Error: "deadline exceeded"}, lost, lost), read(2, "")}
	if count := len(operations(history)); count != 1 {
		t.Errorf("%d operations, expected only the read", count)
	}
}
