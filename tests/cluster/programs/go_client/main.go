// This program uses a cluster through etcd's official client, and prints the responses.
// test_go_client.py builds it and checks its output.
//
//	go_client tour URL                     use each part of the client once
//	go_client snapshot URL                 write a snapshot to standard output
//	go_client burst URL                    800 concurrent responses, then requests, of 1 MB each
//	go_client failover LEADER FOLLOWER...  hold a watch and a lock while the leader is killed
package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
)

// The client waits and retries without a limit, so the whole program has one.
const timeLimit = 300 * time.Second

var ctx = context.Background()

func main() {
	time.AfterFunc(timeLimit, func() { panic("the program did not finish") })
	command, urls := os.Args[1], os.Args[2:]
	client := must(clientv3.New(clientv3.Config{Endpoints: urls[:1], DialTimeout: timeLimit}))
	defer client.Close()
	switch command {
	case "tour":
		tour(client)
	case "snapshot":
		must(io.Copy(os.Stdout, must(client.Snapshot(ctx))))
	case "burst":
		burst(client)
	case "failover":
		failover(client, urls)
	default:
		panic("unknown command: " + command)
	}
}

// burst asks for more memory than the member's budget, on a single connection.
func burst(client *clientv3.Client) {
	large := strings.Repeat("x", 1000000)
	must(client.Put(ctx, "large", large))
	unequal := clientv3.Compare(clientv3.Value("large"), "!=", large)
	for _, work := range []func() bool{
		func() bool { return value(client.Get(ctx, "large")) == large },
		func() bool { return !must(client.Txn(ctx).If(unequal).Commit()).Succeeded },
	} {
		var group sync.WaitGroup
		for number := 0; number < 800; number++ {
			group.Add(1)
			go func(work func() bool) {
				defer group.Done()
				if !work() {
					panic("wrong response")
				}
			}(work)
		}
		group.Wait()
		fmt.Println("800 succeeded")
	}
}

// failover opens its streams while the client knows only the leader, so the kill breaks all of
// them. It prints "ready", and continues when a line on standard input reports the kill.
func failover(client *clientv3.Client, urls []string) {
	session := must(concurrency.NewSession(client, concurrency.WithTTL(20)))
	lock := concurrency.NewMutex(session, "lock")
	check(lock.Lock(ctx))
	renewals := must(client.KeepAlive(ctx, session.Lease()))
	changes := client.Watch(ctx, "key", clientv3.WithCreatedNotify())
	oldLeader := (<-changes).Header.MemberId
	must(client.Put(ctx, "key", "before"))
	events := receive(changes, 1)
	client.SetEndpoints(urls...)

	fmt.Println("ready")
	must(bufio.NewReader(os.Stdin).ReadString('\n'))

	for renewal := range renewals {
		if renewal.MemberId != oldLeader {
			fmt.Println("another member renewed the lease")
			break
		}
	}
	write := must(client.Txn(ctx).If(lock.IsOwner()).Then(clientv3.OpPut("key", "after")).Commit())
	fmt.Println("owns the lock:", write.Succeeded)
	for _, event := range append(events, receive(changes, 2)...) {
		fmt.Println(event.Type, string(event.Kv.Value))
	}
	check(session.Close())
}

// receive returns at least count events. A server may divide them among its responses in any way.
func receive(changes clientv3.WatchChan, count int) (events []*clientv3.Event) {
	for len(events) < count {
		response, open := <-changes
		if !open {
			panic("the watch ended")
		}
		check(response.Err())
		events = append(events, response.Events...)
	}
	return events
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](result T, err error) T {
	check(err)
	return result
}
