// Package pdapi calls PD's HTTP API at one member.
package pdapi

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"time"
)

// Fetch returns the body of the response to an HTTP request. Any status but 200 is an error.
func Fetch(method, url string, body []byte) ([]byte, error) {
	request, err := http.NewRequest(method, url, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	response, err := (&http.Client{Timeout: 10 * time.Second}).Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %s: %s", url, response.Status, bytes.TrimSpace(text))
	}
	return text, err
}

// Member is the address of a PD member.
type Member string

func (m Member) url(path string) string { return "http://" + string(m) + "/pd/api/v1/" + path }

// Get decodes the JSON at a path below /pd/api/v1/.
func (m Member) Get(path string, into any) error {
	text, err := Fetch(http.MethodGet, m.url(path), nil)
	if err != nil {
		return err
	}
	return json.Unmarshal(text, into)
}

// Send makes a request with a JSON body, and discards the response.
func (m Member) Send(method, path string, body map[string]any) error {
	text, err := json.Marshal(body)
	if err == nil {
		_, err = Fetch(method, m.url(path), text)
	}
	return err
}

// IgnoreLowSpace lets PD place replicas on stores whose disk is more than 80% full.
func (m Member) IgnoreLowSpace() error {
	return m.Send(http.MethodPost, "config", map[string]any{"low-space-ratio": 0.999})
}

// Peer is a replica of a region.
type Peer struct {
	ID    uint64
	Store uint64 `json:"store_id"`
	Role  string `json:"role_name"`
}

// Region is what PD reports of a region. Its keys are in upper-case hexadecimal.
type Region struct {
	ID    uint64
	Start string `json:"start_key"`
	End   string `json:"end_key"`
	Epoch struct {
		ConfVer uint64 `json:"conf_ver"`
		Version uint64
	}
	SizeMiB float64 `json:"approximate_size"`
	Peers   []Peer
	Leader  Peer
	Down    []any `json:"down_peers"`
	Pending []any `json:"pending_peers"`
}

// Regions lists all regions.
func (m Member) Regions() ([]Region, error) {
	var answer struct{ Regions []Region }
	err := m.Get("regions", &answer)
	return answer.Regions, err
}

// Healthy reports whether there are regions, and each has a leader and three healthy voters.
func Healthy(regions []Region) bool {
	healthy := len(regions) > 0
	for _, r := range regions {
		healthy = healthy && r.Leader.ID != 0 && len(r.Peers) == 3 && len(r.Down)+len(r.Pending) == 0
		for _, peer := range r.Peers {
			healthy = healthy && peer.Role == "Voter"
		}
	}
	return healthy
}
