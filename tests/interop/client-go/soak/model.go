package main

import (
	"bytes"
	"encoding/binary"
	"math/rand/v2"
	"slices"
	"time"
)

const (
	valueBytes = 4096
	// lateWrite is how long a write with an unknown outcome may still be applied.
	lateWrite = time.Minute
)

// state is one possible content of a key. Version 0 is an absent key.
type state struct {
	version uint64
	// With a TTL the key may be absent after mayExpire, and must be after mustExpire.
	mayExpire, mustExpire time.Time
	// A write with an unknown outcome may be applied until this time.
	until time.Time
}

func (s state) allows(version uint64, sent, answered time.Time) bool {
	if s.mayExpire.IsZero() {
		return version == s.version
	}
	if version == 0 {
		return answered.After(s.mayExpire)
	}
	return version == s.version && sent.Before(s.mustExpire)
}

// cell is the last known state of a key, and the writes that may have replaced it.
type cell struct {
	known   state
	unknown []state
}

// model maps key numbers to cells. A missing cell is an absent key.
type model map[int]cell

// settle records a state seen by a request sent at the given time, and drops the writes that can no longer follow it.
func (m model) settle(key int, s state, sent time.Time) {
	c := cell{s, slices.DeleteFunc(m[key].unknown, func(u state) bool { return u.until.Before(sent) })}
	if s.version == 0 && len(c.unknown) == 0 {
		delete(m, key)
	} else {
		m[key] = c
	}
}

func (m model) wrote(key int, s state, sent time.Time, err error) {
	if err == nil {
		m.settle(key, s, sent)
		return
	}
	s.until = time.Now().Add(lateWrite)
	s.mustExpire = s.mustExpire.Add(lateWrite)
	c := m[key]
	c.unknown = append(c.unknown, s)
	m[key] = c
}

// read reports whether the key may have this value. An empty value is an absent key.
func (m model) read(key int, got []byte, sent time.Time) bool {
	var version uint64
	if len(got) > 0 {
		if len(got) != valueBytes {
			return false
		}
		version = binary.BigEndian.Uint64(got)
		if !bytes.Equal(got, value(key, version)) {
			return false
		}
	}
	for _, s := range append([]state{m[key].known}, m[key].unknown...) {
		if s.allows(version, sent, time.Now()) {
			if version == 0 {
				s = state{}
			}
			m.settle(key, s, sent)
			return true
		}
	}
	return false
}

// value is the version followed by incompressible bytes.
func value(key int, version uint64) []byte {
	random := rand.NewPCG(uint64(key), version)
	v := binary.BigEndian.AppendUint64(make([]byte, 0, valueBytes), version)
	for len(v) < valueBytes {
		v = binary.BigEndian.AppendUint64(v, random.Uint64())
	}
	return v
}
