package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"basalt/tests/interop/client-go/internal/pdapi"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/pingcap/kvproto/pkg/metapb"
	"github.com/pingcap/kvproto/pkg/pdpb"
	"github.com/pingcap/kvproto/pkg/tikvpb"
	"github.com/tikv/client-go/v2/oracle"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
)

// direct sends each request to all replicas or all PD members at once over plain gRPC. It has no leader cache, retry or
// back-off, so an outage that it sees is the servers' own.
type direct struct {
	topology  func() *topology
	clusterID uint64
	report    func(format string, arguments ...any)

	mutex       sync.Mutex
	connections map[string]*grpc.ClientConn
	highestTS   uint64
}

// connection also closes the connections to former members, which would redial forever.
func (d *direct) connection(address string) (_ *grpc.ClientConn, err error) {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	if d.connections[address] == nil {
		t := d.topology()
		current := slices.AppendSeq(slices.Clone(t.members), maps.Values(t.stores))
		for known, connection := range d.connections {
			if !slices.Contains(current, known) {
				connection.Close()
				delete(d.connections, known)
			}
		}
		redial := grpc.ConnectParams{Backoff: backoff.Config{BaseDelay: probeInterval, MaxDelay: probeInterval}, MinConnectTimeout: time.Minute}
		connection, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithConnectParams(redial))
		if err != nil {
			return nil, err
		}
		d.connections[address] = connection
	}
	return d.connections[address], nil
}

// firstSuccess calls all targets concurrently.
func firstSuccess[T, R any](targets []T, try func(T) (R, error)) (result R, err error) {
	type outcome struct {
		result R
		err    error
	}
	outcomes := make(chan outcome, len(targets))
	for _, target := range targets {
		go func() {
			result, err := try(target)
			outcomes <- outcome{result, err}
		}()
	}
	err = errors.New("no server succeeded")
	for range targets {
		one := <-outcomes
		if one.err == nil {
			return one.result, nil
		}
		err = fmt.Errorf("%w; %w", err, one.err)
	}
	return result, err
}

// timestamp checks that each member's answer is above all that were received before the request.
func (d *direct) timestamp(ctx context.Context) (uint64, error) {
	d.mutex.Lock()
	floor := d.highestTS
	d.mutex.Unlock()
	return firstSuccess(d.topology().members, func(address string) (uint64, error) {
		ts, err := d.timestampAt(ctx, address)
		if err == nil && ts <= floor {
			d.report("PD at %s returned timestamp %d after %d", address, ts, floor)
		}
		d.mutex.Lock()
		defer d.mutex.Unlock()
		d.highestTS = max(d.highestTS, ts)
		return ts, err
	})
}

func (d *direct) timestampAt(ctx context.Context, address string) (uint64, error) {
	connection, err := d.connection(address)
	if err != nil {
		return 0, err
	}
	stream, err := pdpb.NewPDClient(connection).Tso(ctx)
	if err != nil {
		return 0, err
	}
	// Recv returns the status of a stream on which these fail.
	stream.Send(&pdpb.TsoRequest{Header: &pdpb.RequestHeader{ClusterId: d.clusterID}, Count: 1})
	stream.CloseSend()
	response, err := stream.Recv()
	if err != nil {
		return 0, err
	}
	if response.Timestamp == nil {
		return 0, errors.New(response.String())
	}
	return oracle.ComposeTS(response.Timestamp.Physical, response.Timestamp.Logical), nil
}

// physicalTime waits for a timestamp and returns its physical part.
func (d *direct) physicalTime(ctx context.Context) (time.Time, error) {
	var ts uint64
	err := until(ctx, "PD returns a timestamp", func() (err error) {
		limited, cancel := context.WithTimeout(ctx, outageLimit)
		defer cancel()
		ts, err = d.timestamp(limited)
		return err
	})
	return oracle.GetTimeFromTS(ts), err
}

func (d *direct) atReplicas(prefix string, send func(tikvpb.TikvClient, *kvrpcpb.Context) error) error {
	t := d.topology()
	region := t.region(prefix)
	_, err := firstSuccess(region.Peers, func(peer pdapi.Peer) (any, error) {
		connection, err := d.connection(t.stores[peer.Store])
		if err != nil {
			return nil, err
		}
		return nil, send(tikvpb.NewTikvClient(connection), &kvrpcpb.Context{RegionId: region.ID, Peer: &metapb.Peer{Id: peer.ID, StoreId: peer.Store},
			RegionEpoch: &metapb.RegionEpoch{ConfVer: region.Epoch.ConfVer, Version: region.Epoch.Version}})
	})
	return err
}

func (d *direct) rawPut(ctx context.Context, prefix string, key []byte) error {
	return d.atReplicas(prefix, func(store tikvpb.TikvClient, header *kvrpcpb.Context) error {
		response, err := store.RawPut(ctx, &kvrpcpb.RawPutRequest{Context: header, Key: key, Value: probeValue})
		if err == nil && (response.RegionError != nil || response.Error != "") {
			err = errors.New(response.String())
		}
		return err
	})
}

// commit takes a timestamp and commits in one phase, for which the leader's max_ts must be in sync with PD.
func (d *direct) commit(ctx context.Context, prefix string, key []byte) error {
	ts, err := d.timestamp(ctx)
	if err != nil {
		return err
	}
	return d.atReplicas(prefix, func(store tikvpb.TikvClient, header *kvrpcpb.Context) error {
		response, err := store.KvPrewrite(ctx, &kvrpcpb.PrewriteRequest{Context: header, Mutations: []*kvrpcpb.Mutation{{Key: key, Value: probeValue}},
			PrimaryLock: key, StartVersion: ts, MinCommitTs: ts + 1, LockTtl: 3000, TryOnePc: true})
		if err == nil && response.OnePcCommitTs == 0 {
			err = fmt.Errorf("not committed: %v", response)
		}
		return err
	})
}
