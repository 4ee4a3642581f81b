//go:build newest

// Command groups gives two keyspaces a resource group of the same name, and follows each with a controller as TiDB does.
// The id of one keyspace is a prefix of the other's. It ends with "ok", or with the first wrong result and exit code 1.
//
//	groups PD_ADDRESS
package main

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"time"

	"basalt/tests/interop/client-go/internal/check"
	"basalt/tests/interop/client-go/internal/pdapi"

	rm "github.com/pingcap/kvproto/pkg/resource_manager"
	pd "github.com/tikv/pd/client"
	"github.com/tikv/pd/client/resource_group/controller"
)

type tenant struct {
	ctx        context.Context
	keyspace   *rm.KeyspaceIDValue
	client     pd.Client
	controller *controller.ResourceGroupsController
}

// connect creates the groups app and marker, and has a controller follow them.
func connect(ctx context.Context, address string, id uint32, rate uint64) *tenant {
	client, err := pd.NewClientWithAPIContext(ctx, pd.NewAPIContextV2(fmt.Sprint("k", id)), "groups", []string{address}, pd.SecurityOption{})
	check.Must(err, "connect")
	t := &tenant{ctx: ctx, keyspace: &rm.KeyspaceIDValue{Value: id}, client: client}
	t.controller, err = controller.NewResourceGroupController(ctx, uint64(id), client, nil, id)
	check.Must(err, "create a controller")
	t.controller.Start(ctx)
	for _, name := range []string{"app", "marker"} {
		_, err = client.AddResourceGroup(ctx, t.group(name, rate))
		check.Must(err, "add a group")
		_, err = t.controller.GetResourceGroup(name)
		check.Must(err, "load a group")
	}
	t.catchUp()
	return t
}

func (t *tenant) group(name string, rate uint64) *rm.ResourceGroup {
	bucket := &rm.TokenBucket{Settings: &rm.TokenLimitSettings{FillRate: rate, BurstLimit: int64(rate)}}
	settings := &rm.GroupRequestUnitSettings{RU: bucket}
	return &rm.ResourceGroup{Name: name, Mode: rm.GroupMode_RUMode, RUSettings: settings, KeyspaceId: t.keyspace}
}

func (t *tenant) modify(name string, rate uint64) {
	_, err := t.client.ModifyResourceGroup(t.ctx, t.group(name, rate))
	check.Must(err, "modify a group")
}

func rateOf(group *rm.ResourceGroup) uint64 {
	return group.GetRUSettings().GetRU().GetSettings().GetFillRate()
}

// catchUp returns once the controller's watch has delivered all earlier changes. The watch starts in the background,
// and may miss a first change.
func (t *tenant) catchUp() {
	first := uint64(time.Now().UnixMicro())
	for next := first; rateOf(t.controller.GetActiveResourceGroup("marker")) < first; next++ {
		t.modify("marker", next)
		time.Sleep(20 * time.Millisecond)
	}
}

// has checks the rate of the group app in the controller, the lists and the tokens. The rate of a deleted group is 0.
func (t *tenant) has(want uint64, when string) {
	t.catchUp()
	listed, err := t.client.ListResourceGroups(t.ctx)
	check.Must(err, "list the groups")
	loaded, _, err := t.client.LoadResourceGroups(t.ctx)
	check.Must(err, "load the groups")
	got := map[string]uint64{"the controller": rateOf(t.controller.GetActiveResourceGroup("app"))}
	for source, groups := range map[string][]*rm.ResourceGroup{"the list": listed, "etcd": loaded} {
		got[source] = 0
		for _, group := range groups {
			if group.Name == "app" {
				got[source] += rateOf(group)
			}
		}
	}
	items := &rm.TokenBucketRequest_RequestRU{RequestRU: []*rm.RequestUnitItem{{Value: 1}}}
	request := &rm.TokenBucketRequest{ResourceGroupName: "app", KeyspaceId: t.keyspace, Request: &rm.TokenBucketRequest_RuItems{RuItems: items}}
	grants, err := t.client.AcquireTokenBuckets(t.ctx, &rm.TokenBucketsRequest{Requests: []*rm.TokenBucketRequest{request}, TargetRequestPeriodMs: 5000})
	check.Must(err, "acquire tokens")
	got["the grant"] = 0
	for _, grant := range grants {
		got["the grant"] += uint64(grant.GrantedRUTokens[0].GrantedTokens.Settings.BurstLimit)
	}
	for source, rate := range got {
		if rate != want {
			check.Fail("%s, %s of keyspace %d has the rate %d instead of %d", when, source, t.keyspace.Value, rate, want)
		}
	}
}

func main() {
	if len(os.Args) != 2 {
		check.Fail("usage: groups PD_ADDRESS")
	}
	address := os.Args[1]
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	for id := 1; id <= 10; id++ {
		_, err := pdapi.Fetch(http.MethodPost, "http://"+address+"/pd/api/v2/keyspaces", fmt.Appendf(nil, `{"name":"k%d"}`, id))
		check.Must(err, "create a keyspace")
	}
	one, ten := connect(ctx, address, 1, 50000), connect(ctx, address, 10, 10)
	one.has(50000, "after the other's creation")
	ten.has(10, "after its creation")
	ten.modify("app", 20)
	one.has(50000, "after the other's change")
	one.modify("app", 40000)
	one.has(40000, "after its change")
	ten.has(20, "after both changes")
	_, err := ten.client.DeleteResourceGroup(ctx, "app")
	check.Must(err, "delete a group")
	ten.has(0, "after its deletion")
	one.has(40000, "after the other's deletion")
	fmt.Println("ok")
}
