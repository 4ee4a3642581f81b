package main

import (
	"testing"
	"time"
)

func TestOutageIncludesTheEdgesOfItsPeriod(t *testing.T) {
	p := probe{successes: []time.Duration{10, 11, 15, 16, 30}}
	for _, test := range []struct{ from, to, outage time.Duration }{{9, 17, 4}, {2, 17, 8}, {9, 25, 9}, {20, 23, 3}} {
		if outage := p.outage(test.from, test.to); outage != test.outage {
			t.Errorf("from %d to %d: %d, expected %d", test.from, test.to, outage, test.outage)
		}
	}
}
