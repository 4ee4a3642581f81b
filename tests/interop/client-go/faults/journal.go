package main

import (
	"encoding/json"
	"errors"
	"os"
	"sync"
	"time"
)

var started = time.Now()

// elapsed is the monotonic time of all histories.
func elapsed() time.Duration { return time.Since(started) }

// journal is a file of JSON lines that goroutines share.
type journal struct {
	mutex sync.Mutex
	file  *os.File
	err   error
}

func createJournal(path string) (*journal, error) {
	file, err := os.Create(path)
	return &journal{file: file}, err
}

func (j *journal) write(record any) {
	j.mutex.Lock()
	defer j.mutex.Unlock()
	if j.err == nil {
		j.err = json.NewEncoder(j.file).Encode(record)
	}
}

// close returns the first error of a write.
func (j *journal) close() error { return errors.Join(j.err, j.file.Close()) }
