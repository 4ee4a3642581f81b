package launch

import (
	"errors"
	"fmt"
	"net/http"
	"slices"

	"basalt/tests/interop/client-go/internal/pdapi"

	"github.com/tikv/client-go/v2/util/codec"
)

// API is the HTTP API of the first member, which must be running.
func (c *Cluster) API() pdapi.Member { return pdapi.Member(c.Members[0].Address) }

// CheckRegions fails unless each region has a leader and three healthy voters.
func (c *Cluster) CheckRegions() error {
	regions, err := c.API().Regions()
	if err == nil && !pdapi.Healthy(regions) {
		return errors.New("not every region has a leader and three healthy voters")
	}
	return err
}

// Boundary is the start key of a prefix's region, as PD prints it. It is memcomparable also for raw prefixes, because
// the transactional client decodes all region boundaries.
func Boundary(prefix string) string { return fmt.Sprintf("%X", codec.EncodeBytes(nil, []byte(prefix))) }

// Split succeeds once each of the sorted prefixes has its own region, and otherwise asks for the missing splits.
func (c *Cluster) Split(prefixes []string) error {
	regions, err := c.API().Regions()
	if err != nil {
		return err
	}
	var missing []string
	for _, prefix := range prefixes[1:] {
		key := Boundary(prefix)
		if !slices.ContainsFunc(regions, func(r pdapi.Region) bool { return r.Start == key }) {
			missing = append(missing, key)
		}
	}
	if missing == nil {
		return nil
	}
	err = c.API().Send(http.MethodPost, "regions/split", map[string]any{"split_keys": missing})
	return errors.Join(fmt.Errorf("no region starts at %v", missing), err)
}
