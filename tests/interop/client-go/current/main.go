// Command current runs the newest available client-go and PD client. It ends with "ok", or with the first wrong result
// and exit code 1. It is a module of its own because these clients need a later Go than the other programs.
//
//	current PD_ADDRESS shared-locks
//	current PD_ADDRESS keyspaces       needs API V2 and three PD members
package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"time"
)

func must(err error, what string) {
	if err != nil {
		fmt.Fprintf(os.Stderr, "%s: %v\n", what, err)
		os.Exit(1)
	}
}

func expect(holds bool, what string, got any) {
	if !holds {
		must(fmt.Errorf("got %v", got), what)
	}
}

// post sends a request to PD's REST API, and returns the status and the body of the response.
func post(ctx context.Context, address, path, body string) (int, string) {
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+address+"/pd/api/"+path, strings.NewReader(body))
	must(err, path)
	response, err := http.DefaultClient.Do(request)
	must(err, path)
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	must(err, path)
	return response.StatusCode, string(text)
}

func main() {
	const usage = "usage: current PD_ADDRESS shared-locks|keyspaces"
	expect(len(os.Args) == 3, usage, os.Args[1:])
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	switch address := os.Args[1]; os.Args[2] {
	case "shared-locks":
		sharedLocks(ctx, address)
	case "keyspaces":
		for _, name := range []string{"one", "two"} {
			status, text := post(ctx, address, "v2/keyspaces", `{"name":"`+name+`"}`)
			expect(status == http.StatusOK, "create a keyspace", text)
		}
		transactions(ctx, address)
		rawCalls(ctx, address)
		client := connectToPD(ctx, address)
		defer client.Close()
		minimumSafePoint(ctx, client)
		batchedLookups(ctx, client, address)
	default:
		expect(false, usage, os.Args[1:])
	}
	fmt.Println("ok")
}
