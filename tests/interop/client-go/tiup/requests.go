package main

// The requests of TiUP's display and reload commands. A request that TiUP does not repeat must succeed at once.

import (
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"time"

	"basalt/tests/interop/client-go/internal/check"
	"basalt/tests/interop/client-go/internal/launch"
	"basalt/tests/interop/client-go/internal/pdapi"
)

// The intervals at which TiUP asks whether a member is up, and whether leaders have moved.
const startPoll, evictionPoll = time.Second, 2 * time.Second

var leaderSeries = regexp.MustCompile(`(?m)^tikv_raftstore_region_count\{[^}]*type="leader"[^}]*\} (\S+)$`)

type store struct {
	ID      uint64
	Address string
	State   string `json:"state_name"`
}

func probe(address, path string) error {
	_, err := pdapi.Fetch(http.MethodGet, "http://"+address+path, nil)
	return err
}

// display requires what makes TiUP list every server as Up.
func (c *cluster) display() {
	for _, member := range c.Members {
		check.Must(probe(member.Address, "/pd/ping"), member.Name)
		check.Must(probe(member.Address, "/pd/api/v1/leader"), member.Name)
	}
	for _, node := range c.Nodes {
		if state := c.storeOf(node).State; state != "Up" {
			check.Fail("%s is %s", node.Name, state)
		}
	}
}

// reload restarts PD's followers, its leader and the nodes, and calls done after each.
func (c *cluster) reload(done func(name string)) {
	var deferred []*launch.Server
	for _, member := range c.Members {
		if c.leads(member) {
			deferred = append(deferred, member)
			continue
		}
		c.restartMember(member)
		done(member.Name)
	}
	for _, member := range deferred {
		c.restartMember(member)
		done(member.Name)
	}
	limit := c.leaderScheduleLimit()
	c.setLeaderScheduleLimit(limit + 32)
	for _, node := range c.Nodes {
		c.restartNode(node)
		done(node.Name)
	}
	c.setLeaderScheduleLimit(limit)
}

func (c *cluster) leads(member *launch.Server) bool {
	var leader struct{ Name string }
	check.Must(c.get("leader", &leader), "PD's leader")
	return leader.Name == member.Name
}

func (c *cluster) restartMember(member *launch.Server) {
	if c.leads(member) {
		check.Must(c.send(http.MethodPost, "leader/resign", nil), "resigning")
		until("another member leads", evictionPoll, func() error {
			var leader struct{ Name string }
			if err := c.get("leader", &leader); err != nil || leader.Name != member.Name {
				return err
			}
			return fmt.Errorf("%s still leads", member.Name)
		})
	}
	restart(member)
	for _, path := range []string{"/pd/ping", "/pd/api/v2/ready"} {
		until(member.Name+" is up", startPoll, func() error { return probe(member.Address, path) })
	}
}

func (c *cluster) leaderScheduleLimit() int {
	var config struct {
		Schedule struct {
			Limit int `json:"leader-schedule-limit"`
		}
	}
	check.Must(c.get("config", &config), "PD's configuration")
	return config.Schedule.Limit
}

func (c *cluster) setLeaderScheduleLimit(limit int) {
	body := map[string]any{"set": map[string]int{"leader-schedule-limit": limit}}
	check.Must(c.send(http.MethodPost, "config/replication-mode", body), "setting the schedule limit")
	if actual := c.leaderScheduleLimit(); actual != limit {
		check.Fail("the schedule limit is %d, and was set to %d", actual, limit)
	}
}

func (c *cluster) storeOf(node *launch.Server) store {
	type item struct{ Store store }
	var list struct{ Stores []item }
	check.Must(c.get("stores?state=0&state=1&state=2", &list), "the stores")
	index := slices.IndexFunc(list.Stores, func(i item) bool { return i.Store.Address == node.Address })
	if index < 0 {
		check.Fail("PD does not list %s", node.Name)
	}
	return list.Stores[index].Store
}

// leaderCount reads only the first series, and as an integer.
func leaderCount(node *launch.Server) int {
	page, err := pdapi.Fetch(http.MethodGet, "http://"+node.Status+"/metrics", nil)
	check.Must(err, node.Name)
	series := leaderSeries.FindSubmatch(page)
	if series == nil {
		check.Fail("%s has no leader count in its metrics", node.Name)
	}
	count, err := strconv.Atoi(string(series[1]))
	check.Must(err, "the leader count")
	return count
}

// restartNode does not wait for leaders to return to the node, which only newer versions of TiUP do.
func (c *cluster) restartNode(node *launch.Server) {
	const evict = "evict-leader-scheduler"
	if leaderCount(node) == 0 {
		restart(node)
		return
	}
	id := c.storeOf(node).ID
	check.Must(c.send(http.MethodPost, "schedulers", map[string]any{"name": evict, "store_id": id}), "evicting")
	until(node.Name+" has no leaders", evictionPoll, func() error {
		if count := leaderCount(node); count > 0 {
			return fmt.Errorf("%d leaders remain", count)
		}
		return nil
	})
	restart(node)
	check.Must(c.send(http.MethodDelete, fmt.Sprintf("schedulers/%s-%d", evict, id), nil), "ending the eviction")
}
