// Command pdhttp asks a placement driver for what its HTTP client (tikv/pd/client/http) offers for a cluster of stores, holds the
// answers against what gRPC or the set-up says, and ends with "ok", or with the first answer that is wrong and exit code 1.
//
//	pdhttp PD_ADDRESS
//
// Left out, since Basalt has nothing behind it:
//   - jobs of schedulers (CancelSchedulerJob), and every scheduler but balance-leader, balance-region and evict-leader;
//   - services that PD is divided into: there must be none;
//   - what was hot in the past (GetHistoryHotRegions): it may be empty.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"reflect"
	"time"

	"basalt/tests/interop/client-go/internal/check"

	"github.com/pingcap/kvproto/pkg/pdpb"
	"github.com/tikv/client-go/v2/config"
	"github.com/tikv/client-go/v2/rawkv"
	pdhttp "github.com/tikv/pd/client/http"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

const (
	keys = 100
	// How long a look may be wrong: reports come each second, and machines are busy.
	settling = time.Minute
	// All of it.
	patience = 4 * time.Minute
)

func key(i int) []byte { return []byte(fmt.Sprintf("http-%06d", i)) }

// cluster is what each step asks: over HTTP, and over gRPC for what must be.
type cluster struct {
	pdhttp.Client
	ctx    context.Context
	pd     pdpb.PDClient
	header *pdpb.RequestHeader
}

func main() {
	words := os.Args[1:]
	if len(words) != 1 {
		check.Fail("usage: pdhttp PD_ADDRESS")
	}
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	connection, err := grpc.NewClient(words[0], grpc.WithTransportCredentials(insecure.NewCredentials()))
	check.Must(err, "a connection")
	defer connection.Close()
	c := &cluster{
		Client: pdhttp.NewClient("pdhttp", []string{words[0]}),
		ctx:    ctx,
		pd:     pdpb.NewPDClient(connection),
		header: &pdpb.RequestHeader{},
	}
	defer c.Close()
	members, err := c.pd.GetMembers(ctx, &pdpb.GetMembersRequest{Header: c.header})
	check.Must(err, "the members")
	c.header.ClusterId = members.Header.ClusterId
	c.fill(words[0])
	for _, step := range []struct {
		name string
		run  func()
	}{
		{"members", c.members},
		{"regions", c.regions},
		{"hot regions", c.hot},
		{"stores", c.stores},
		{"labels", c.labels},
		{"settings", c.settings},
		{"schedulers", c.schedulers},
		{"operators", c.operators},
		{"rules", c.rules},
		{"garbage", c.garbage},
		{"more", c.more},
		{"removed stores", c.removedStores},
		{"restored cluster", c.restored},
	} {
		started := time.Now()
		step.run()
		fmt.Fprintf(os.Stderr, "pdhttp: %s, %v\n", step.name, time.Since(started).Round(time.Millisecond))
	}
	fmt.Println("ok")
}

// fill writes the keys, and waits until the regions have split and say what they hold.
func (c *cluster) fill(pd string) {
	raw, err := rawkv.NewClient(c.ctx, []string{pd}, config.DefaultConfig().Security)
	check.Must(err, "a raw client")
	defer raw.Close()
	for i := 0; i < keys; i++ {
		check.Must(raw.Put(c.ctx, key(i), []byte("value")), "put")
	}
	until("regions of a few keys", func() error {
		regions, err := c.GetRegions(c.ctx)
		if err != nil {
			return err
		}
		held := int64(0)
		for _, region := range regions.Regions {
			held += region.ApproximateKeys
		}
		if regions.Count < 5 || held < keys {
			return fmt.Errorf("%d regions with %d keys", regions.Count, held)
		}
		return nil
	})
}

// until looks again and again while something is wrong, since what stores report takes a moment.
func until(what string, look func() error) {
	deadline := time.Now().Add(settling)
	for {
		err := look()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			check.Fail("%s: %v", what, err)
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// same is the error that two things are not equal.
func same(what string, got, want any) error {
	if reflect.DeepEqual(got, want) {
		return nil
	}
	return fmt.Errorf("%s is %v and should be %v", what, got, want)
}

// is ends the program if one of several things is not what it should be.
func is(errs ...error) {
	check.Must(errors.Join(errs...), "wrong")
}

// refused ends the program if something was done that should not have been.
func refused(err error, what string) {
	if err == nil {
		check.Fail("%s is not refused", what)
	}
}
