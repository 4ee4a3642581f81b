package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

// Each worker's key numbers are in four areas: overwritten, range-deleted, expiring, and a queue.
const (
	blockArea = 1_000_000_000
	ttlArea   = 2_000_000_000
	queueArea = 3_000_000_000
	areasEnd  = 4_000_000_000

	blockKeys = 32
	ttlKeys   = 64
	queueKeys = 64
	ttl       = 10 * time.Second
	// ttlSlack covers the server's rounding to seconds.
	ttlSlack = 2 * time.Second
)

var succeeded, failed, wrong atomic.Int64

// worker is the only writer of the keys with its prefix.
type worker struct {
	store      store
	prefix     string
	random     *rand.Rand
	model      model
	version    uint64
	keys       int
	head, tail int
}

func (w *worker) key(n int) []byte { return fmt.Appendf(nil, "%s%010d", w.prefix, n) }

// call runs one request, counts its outcome and returns when it was sent.
func call(request func(context.Context) error) (time.Time, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	sent := time.Now()
	err := request(ctx)
	if err == nil {
		succeeded.Add(1)
	} else if failed.Add(1) <= 10 {
		fmt.Printf("client error: %.200v\n", err)
	}
	return sent, err
}

func reportWrong(format string, arguments ...any) {
	if wrong.Add(1) <= 20 {
		fmt.Printf("WRONG: "+format+"\n", arguments...)
	}
}

func (w *worker) check(n int, got []byte, sent time.Time) {
	if !w.model.read(n, got, sent) {
		reportWrong("%s has %d bytes starting with %.8x; the model has %+v", w.key(n), len(got), got, w.model[n])
	}
}

func (w *worker) write(first, count int, remove bool) error {
	var keys, values [][]byte
	var s state
	if !remove {
		w.version++
		s.version = w.version
	}
	for n := first; n < first+count; n++ {
		keys = append(keys, w.key(n))
		if !remove {
			values = append(values, value(n, s.version))
		}
	}
	sent, err := call(func(ctx context.Context) error { return w.store.write(ctx, keys, values) })
	for n := first; n < first+count; n++ {
		w.model.wrote(n, s, sent, err)
	}
	return err
}

func (w *worker) putWithTTL(raw rawStore, n int) {
	w.version++
	sent, err := call(func(ctx context.Context) error {
		return raw.PutWithTTL(ctx, w.key(n), value(n, w.version), uint64(ttl.Seconds()))
	})
	s := state{version: w.version, mayExpire: sent.Add(ttl - ttlSlack), mustExpire: time.Now().Add(ttl + ttlSlack)}
	w.model.wrote(n, s, sent, err)
}

func (w *worker) replaceBlock() {
	sent, err := call(func(ctx context.Context) error {
		return w.store.deleteRange(ctx, w.key(blockArea), w.key(blockArea+blockKeys))
	})
	for n := blockArea; n < blockArea+blockKeys; n++ {
		w.model.wrote(n, state{}, sent, err)
	}
	w.scan(blockArea, ttlArea, blockKeys, false)
	w.write(blockArea, blockKeys, false)
}

func (w *worker) get(first, span, count int) {
	var numbers []int
	var keys, values [][]byte
	for range count {
		n := first + w.random.IntN(span)
		numbers, keys = append(numbers, n), append(keys, w.key(n))
	}
	sent, err := call(func(ctx context.Context) (err error) {
		values, err = w.store.get(ctx, keys)
		return err
	})
	for i := 0; err == nil && i < count; i++ {
		w.check(numbers[i], values[i], sent)
	}
}

// scan checks the order and the values of what it returns, and that nothing is missing. It returns the rest of the range.
func (w *worker) scan(start, end, limit int, reverse bool) (restStart, restEnd int, err error) {
	var keys, values [][]byte
	sent, err := call(func(ctx context.Context) (err error) {
		keys, values, err = w.store.scan(ctx, w.key(start), w.key(end), limit, reverse)
		return err
	})
	if err != nil {
		return start, end, err
	}
	restStart, restEnd = start, end
	seen := map[int]bool{}
	for i, key := range keys {
		digits, own := strings.CutPrefix(string(key), w.prefix)
		n, err := strconv.Atoi(digits)
		if !own || err != nil || n < restStart || n >= restEnd || i >= limit || len(values[i]) == 0 {
			reportWrong("a scan of %s[%d, %d) returned %q out of range, out of order or empty", w.prefix, start, end, key)
			return end, end, nil
		}
		seen[n] = true
		w.check(n, values[i], sent)
		if reverse {
			restEnd = n
		} else {
			restStart = n + 1
		}
	}
	if len(keys) < limit {
		restStart = restEnd
	}
	for n := range w.model {
		if n >= start && n < end && (n < restStart || n >= restEnd) && !seen[n] {
			w.check(n, nil, sent)
		}
	}
	return restStart, restEnd, nil
}

func (w *worker) step() {
	raw, isRaw := w.store.(rawStore)
	switch choice := w.random.IntN(200); {
	case choice < 70:
		w.write(w.random.IntN(w.keys-1), 2, false)
	case choice < 90:
		// A failed step is repeated by the next one, so the queue keeps its length.
		if w.tail-w.head <= queueKeys && w.write(w.tail, 1, false) == nil {
			w.tail++
		}
		w.scan(queueArea, areasEnd, 4, false)
		if w.tail-w.head > queueKeys && w.write(w.head, 1, true) == nil {
			w.head++
		}
	case choice < 91:
		w.replaceBlock()
	case choice < 100 && isRaw:
		w.putWithTTL(raw, ttlArea+w.random.IntN(ttlKeys))
	case choice < 110 && isRaw:
		w.get(ttlArea, ttlKeys, 4)
	case choice < 130:
		start := w.random.IntN(w.keys)
		w.scan(start, start+16, 8, choice%2 == 0)
	case choice < 150:
		w.get(0, w.keys, 8)
	default:
		w.get(0, w.keys, 1)
	}
}

func retry(attempt func() error) (err error) {
	for range 5 {
		if err = attempt(); err == nil {
			break
		}
		time.Sleep(time.Second)
	}
	return err
}

func (w *worker) load() error {
	w.head, w.tail = queueArea, queueArea+queueKeys
	for _, area := range [][2]int{{0, w.keys}, {blockArea, blockArea + blockKeys}, {w.head, w.tail}} {
		for n := area[0]; n < area[1]; n += 32 {
			if err := retry(func() error { return w.write(n, min(32, area[1]-n), false) }); err != nil {
				return err
			}
		}
	}
	return nil
}

func (w *worker) compareAll() error {
	for start := 0; start < areasEnd; {
		err := retry(func() (err error) {
			start, _, err = w.scan(start, areasEnd, 128, false)
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// liveBytes counts the keys and values that do not expire.
func (w *worker) liveBytes() (sum float64) {
	for _, c := range w.model {
		if c.known.version != 0 && c.known.mayExpire.IsZero() {
			sum += float64(len(w.prefix) + 10 + valueBytes)
		}
	}
	return sum
}
