package main

import (
	"encoding/json"
	"os"

	"basalt/tests/interop/client-go/internal/check"
)

// journal is a file with a JSON value on each line. Each line is one write, so workers need no lock.
type journal struct{ file *os.File }

func openJournal(path string) journal {
	file, err := os.OpenFile(path, os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o644)
	check.Must(err, "opening the journal")
	return journal{file}
}

func (j journal) add(entry any) {
	check.Must(json.NewEncoder(j.file).Encode(entry), "writing the journal")
}

// readJournals returns the entries of the files in order. There must be some.
func readJournals[Entry any](paths []string) (entries []Entry) {
	for _, path := range paths {
		file, err := os.Open(path)
		check.Must(err, "opening a journal")
		for decoder := json.NewDecoder(file); decoder.More(); {
			var entry Entry
			check.Must(decoder.Decode(&entry), "reading "+path)
			entries = append(entries, entry)
		}
		file.Close()
	}
	if len(entries) == 0 {
		check.Fail("the journals are empty")
	}
	return entries
}
