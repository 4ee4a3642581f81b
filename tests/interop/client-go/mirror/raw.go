package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"basalt/tests/interop/client-go/internal/check"
)

const (
	rawKeysPerWorker = 50
	rawValueBytesMax = 500
	// shortTTL, in seconds, expires during the test.
	shortTTL = 2
	// Long TTLs are different multiples of ttlStep seconds, so that half a step tells them apart.
	ttlStep = 3600
)

// rawWrite is the journal's entry for a raw write. One that is not acknowledged may have taken effect.
type rawWrite struct {
	Key string `json:"key"`
	// Value is empty for a delete.
	Value          string `json:"value"`
	TTL            uint64 `json:"ttl"`
	At             int64  `json:"at"`
	IsAcknowledged bool   `json:"acknowledged"`
}

// writeRaw changes one of the worker's own keys, so the journal has the writes of each key in order.
func (c clients) writeRaw(ctx context.Context, worker int, journal journal) (err error) {
	write := rawWrite{Key: fmt.Sprintf("session/%d/%02d", worker, rand.IntN(rawKeysPerWorker)), At: time.Now().Unix()}
	if rand.IntN(5) == 0 {
		err = c.raw.Delete(ctx, []byte(write.Key))
	} else {
		write.Value = fmt.Sprintf("%0*x", 1+rand.IntN(rawValueBytesMax), rand.Uint64())
		write.TTL = []uint64{0, 0, shortTTL, ttlStep, 2 * ttlStep, 3 * ttlStep}[rand.IntN(6)]
		err = c.raw.PutWithTTL(ctx, []byte(write.Key), []byte(write.Value), write.TTL)
	}
	write.IsAcknowledged = err == nil
	journal.add(write)
	return err
}

// explains reports whether the write can have left a key with this value and TTL. Short TTLs must have expired.
func (w rawWrite) explains(value []byte, ttl *uint64) bool {
	switch {
	case w.Value == "" || w.TTL == shortTTL:
		return value == nil
	case string(value) != w.Value || ttl == nil:
		return false
	case w.TTL == 0:
		return *ttl == 0
	}
	late := time.Now().Unix() + int64(*ttl) - (w.At + int64(w.TTL))
	return *ttl > 0 && -ttlStep/2 < late && late < ttlStep/2
}

func (c clients) checkRaw(ctx context.Context, journals []string) {
	// The last acknowledged write of each key, and those after it.
	candidates := map[string][]rawWrite{}
	for _, write := range readJournals[rawWrite](journals) {
		if write.IsAcknowledged {
			candidates[write.Key] = nil
		} else if candidates[write.Key] == nil {
			candidates[write.Key] = []rawWrite{{Key: write.Key}}
		}
		candidates[write.Key] = append(candidates[write.Key], write)
	}
	// A TiKV counts a TTL from the arrival of the mirror's put, and in whole seconds.
	time.Sleep(3 * shortTTL * time.Second)
	for key, writes := range candidates {
		value, err := c.raw.Get(ctx, []byte(key))
		check.Must(err, "reading "+key)
		ttl, err := c.raw.GetKeyTTL(ctx, []byte(key))
		check.Must(err, "reading the TTL of "+key)
		if !slices.ContainsFunc(writes, func(write rawWrite) bool { return write.explains(value, ttl) }) {
			if ttl != nil {
				fmt.Println("its TTL is", *ttl)
			}
			check.Fail("%s has the value %q, which none of these writes explains: %+v", key, value, writes)
		}
	}
}
