package main

import (
	"bytes"
	"context"
	"math"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pd "github.com/tikv/pd/client"
	"github.com/tikv/pd/client/opt"
	"google.golang.org/grpc"
)

// queried has a counter of the QueryRegion responses from each member.
var queried sync.Map

type countedStream struct {
	grpc.ClientStream
	responses *atomic.Int64
}

func (s countedStream) RecvMsg(message any) error {
	err := s.ClientStream.RecvMsg(message)
	if err == nil {
		s.responses.Add(1)
	}
	return err
}

func countQueries(ctx context.Context, description *grpc.StreamDesc, connection *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
	stream, err := open(ctx, description, connection, method, options...)
	if err != nil || !strings.HasSuffix(method, "/QueryRegion") {
		return stream, err
	}
	responses, _ := queried.LoadOrStore(connection.Target(), new(atomic.Int64))
	return countedStream{stream, responses.(*atomic.Int64)}, nil
}

func connectToPD(ctx context.Context, address string) pd.Client {
	client, err := pd.NewClientWithContext(ctx, []string{address}, pd.SecurityOption{}, opt.WithEnableRouterClient(true),
		opt.WithEnableFollowerHandle(true), opt.WithGRPCDialOptions(grpc.WithChainStreamInterceptor(countQueries)))
	must(err, "connect to PD")
	return client
}

// minimumSafePoint reads the minimum as TiCDC does, with a TTL and the safe point 0.
func minimumSafePoint(ctx context.Context, client pd.Client) {
	keyspace, err := client.LoadKeyspace(ctx, "one")
	must(err, "load a keyspace")
	physical, _, err := client.GetTS(ctx)
	must(err, "get a timestamp")
	safePoint := uint64(physical-1000) << 18
	_, err = client.UpdateServiceGCSafePoint(ctx, "gc_worker", math.MaxInt64, safePoint)
	must(err, "advance the safe point")
	minimum, err := client.UpdateServiceGCSafePoint(ctx, "reader", 1, 0)
	must(err, "read the minimum")
	expect(minimum == safePoint, "the minimum", minimum)
	minimum, err = client.UpdateServiceSafePointV2(ctx, keyspace.Id, "reader", 1, 0)
	must(err, "read the minimum of a keyspace")
	expect(minimum == safePoint, "the minimum of a keyspace", minimum)
}

// batchedLookups has every member answer lookups, under each member as the leader. The client repeats no lookup.
func batchedLookups(ctx context.Context, client pd.Client, address string) {
	members, err := client.GetAllMembers(ctx)
	must(err, "list the members")
	expect(len(members) == 3, "three members", members)
	for _, member := range members {
		// A transfer expires if its target is slow.
		for ; client.GetLeaderURL() != member.ClientUrls[0]; time.Sleep(100 * time.Millisecond) {
			post(ctx, address, "v1/leader/transfer/"+member.Name, "")
			client.GetServiceDiscovery().ScheduleCheckMemberChanged()
			lookUp(ctx, client)
		}
		queried.Range(func(_, responses any) bool {
			responses.(*atomic.Int64).Store(0)
			return true
		})
		for answering := 0; answering < len(members); {
			lookUp(ctx, client)
			answering = 0
			queried.Range(func(_, responses any) bool {
				if responses.(*atomic.Int64).Load() >= 10 {
					answering++
				}
				return true
			})
		}
	}
}

// lookUp makes concurrent lookups, which the client batches. It fails when ctx ends.
func lookUp(ctx context.Context, client pd.Client) {
	var lookups sync.WaitGroup
	for _, key := range [][]byte{[]byte("a"), []byte("r\x00\x00\x01k"), []byte("x\x00\x00\x02k"), []byte("z")} {
		lookups.Go(func() {
			found, err := client.GetRegion(ctx, key, opt.WithAllowFollowerHandle())
			must(err, "look up a key")
			expect(found != nil, "a region", key)
			start, end := found.Meta.StartKey, found.Meta.EndKey
			expect(bytes.Compare(start, key) <= 0 && (len(end) == 0 || bytes.Compare(key, end) < 0), "the region of a key", found)
			same, err := client.GetRegionByID(ctx, found.Meta.Id, opt.WithAllowFollowerHandle())
			must(err, "look up an id")
			expect(same != nil && same.Meta.Id == found.Meta.Id, "the region of an id", same)
		})
	}
	lookups.Wait()
}
