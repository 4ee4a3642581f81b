package main

import (
	"context"
	"os"
	"path/filepath"
	"time"

	"github.com/pingcap/log"
	"github.com/tikv/client-go/v2/config"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/tikvrpc"
	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/pd/client/opt"
)

// clients are a raw and a transactional client, and the deadline of each call.
type clients struct {
	raw      *rawkv.Client
	txn      *txnkv.Client
	deadline time.Duration
}

func logClientsTo(dir string) error {
	// The etcd client inside client-go logs each retry to stderr.
	os.Setenv("ETCD_CLIENT_DEBUG", "error")
	logger, properties, err := log.InitLogger(&log.Config{Level: "info", File: log.FileLogConfig{Filename: filepath.Join(dir, "client.log")}})
	if err == nil {
		log.ReplaceGlobals(logger, properties)
	}
	return err
}

// connect leaves every setting but pd-server-timeout at its default.
func connect(ctx context.Context, pd []string, pdTimeoutSeconds uint, deadline time.Duration) (*clients, error) {
	raw, err := rawkv.NewClientWithOpts(ctx, pd, rawkv.WithPDOptions(opt.WithCustomTimeoutOption(time.Duration(pdTimeoutSeconds)*time.Second)))
	if err != nil {
		return nil, err
	}
	// Interceptors do not apply to the raw client, so its RPC client is wrapped.
	rawkv.ClientProbe{Client: raw}.SetRPCClient(observer{tikv.NewRPCClient(tikv.WithCodec(tikv.NewCodecV1(tikv.ModeRaw)))})
	defer config.UpdateGlobal(func(c *config.Config) { c.PDClient.PDServerTimeout = pdTimeoutSeconds })()
	txn, err := txnkv.NewClient(pd)
	return &clients{raw.SetAtomicForCAS(true), txn, deadline}, err
}

// attempt is one RPC of a raw call.
type attempt struct {
	Sent time.Duration
	// Lost is the error of an RPC that got no response: a broken connection or a time-out.
	Lost        string `json:",omitempty"`
	RegionError string `json:",omitempty"`
}

// attemptsKey is the context key of the *[]attempt to which an observer appends.
type attemptsKey struct{}

// observer records RPCs and changes nothing.
type observer struct{ tikv.Client }

func (o observer) SendRequest(ctx context.Context, address string, request *tikvrpc.Request, timeout time.Duration) (*tikvrpc.Response, error) {
	one := attempt{Sent: elapsed()}
	response, err := o.Client.SendRequest(ctx, address, request, timeout)
	if attempts, ok := ctx.Value(attemptsKey{}).(*[]attempt); ok {
		if err != nil {
			one.Lost = err.Error()
		} else if regionError, _ := response.GetRegionError(); regionError != nil {
			one.RegionError = regionError.String()
		}
		*attempts = append(*attempts, one)
	}
	return response, err
}
