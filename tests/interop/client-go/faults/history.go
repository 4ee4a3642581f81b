package main

import (
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

type verb string

const (
	get  verb = "get"
	put  verb = "put"
	swap verb = "swap"
)

// call is one call of the raw client with the outcome that it reported. An empty value stands for an absent key.
type call struct {
	Worker       int
	Key          string
	Verb         verb
	Expected     string `json:",omitempty"`
	Value        string `json:",omitempty"`
	Began, Ended time.Duration
	// Found is the result of a get, or the previous value of a swap.
	Found    string `json:",omitempty"`
	Swapped  bool   `json:",omitempty"`
	Error    string `json:",omitempty"`
	Attempts []attempt
}

// repeatedAfterLoss reports whether the client sent a write again after an RPC without a response.
func (c call) repeatedAfterLoss() bool {
	i := slices.IndexFunc(c.Attempts, func(a attempt) bool { return a.Lost != "" })
	return c.Verb != get && i >= 0 && i < len(c.Attempts)-1
}

// unknown is the output of a write that may take effect at any time after it was sent, or never.
type unknown struct{}

// registerModel is one key. An operation's input is its call, and its output is nil or unknown.
var registerModel = porcupine.Model{
	Init: func() any { return "" },
	Step: func(state, input, output any) (bool, any) {
		c := input.(call)
		matches := state == c.Expected
		next := state
		if c.Verb == put || c.Verb == swap && matches {
			next = c.Value
		}
		if c.Verb == put || output == (unknown{}) {
			return true, next
		}
		return state == c.Found && (c.Verb == get || c.Swapped == matches), next
	},
	DescribeOperation: func(input, output any) string {
		c := input.(call)
		result := fmt.Sprintf("%q %v", c.Found, c.Swapped)
		if output != nil {
			result = "unknown"
		}
		return fmt.Sprintf("%s(%s %s): %s", c.Verb, c.Expected, c.Value, result)
	},
}

// operations translates the calls on one key. A call without an error takes effect exactly once, however many region
// errors preceded its result. Each RPC without a response is one more write of unknown outcome, as is the last RPC of
// a call that failed.
func operations(calls []call) (list []porcupine.Operation) {
	seen := map[string]bool{}
	for _, c := range calls {
		seen[c.Found], seen[c.Expected] = true, true
	}
	for _, c := range calls {
		if c.Error == "" {
			list = append(list, porcupine.Operation{ClientId: c.Worker, Input: c, Call: int64(c.Began), Return: int64(c.Ended)})
		}
		// An unknown write of a value that no call saw explains no result, and each one doubles the search.
		if c.Verb == get || !seen[c.Value] {
			continue
		}
		for i, a := range c.Attempts {
			if a.Lost != "" || c.Error != "" && i == len(c.Attempts)-1 {
				list = append(list, porcupine.Operation{ClientId: c.Worker, Input: c, Output: unknown{}, Call: int64(a.Sent), Return: math.MaxInt64})
			}
		}
	}
	return list
}

// byKey returns the keys in the order of their first use, and the calls on each.
func byKey(history []call) (keys []string, calls map[string][]call) {
	calls = map[string][]call{}
	for _, c := range history {
		if calls[c.Key] == nil {
			keys = append(keys, c.Key)
		}
		calls[c.Key] = append(calls[c.Key], c)
	}
	return keys, calls
}

// appliedDespiteFailure finds the plainest violation: a swap reported as not done although its value was seen.
func appliedDespiteFailure(calls []call) (call, bool) {
	for _, c := range calls {
		if c.Verb == swap && c.Error == "" && !c.Swapped && !c.repeatedAfterLoss() &&
			slices.ContainsFunc(calls, func(other call) bool { return other.Found == c.Value }) {
			return c, true
		}
	}
	return call{}, false
}
