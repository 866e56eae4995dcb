// The Go client with its default settings. cluster/pulsar_load.py describes the arguments and the output.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/apache/pulsar-client-go/pulsar"
)

const keys, burst, windowSize = 17, 10, 500

var types = map[string]pulsar.SubscriptionType{"stream": pulsar.Failover, "keyed": pulsar.KeyShared, "queue": pulsar.Shared}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func consume(consumer pulsar.Consumer) {
	for {
		message := must(consumer.Receive(context.Background()))
		fmt.Println("received", string(message.Payload()), consumer.Subscription(), message.Key())
		if err := consumer.Ack(message); err != nil {
			log.Print(err)
		}
	}
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

func main() {
	url, topic, stopFile := os.Args[1], os.Args[2], os.Args[3]
	client := must(pulsar.NewClient(pulsar.ClientOptions{URL: url}))
	for name, kind := range types {
		for range 2 {
			go consume(must(client.Subscribe(pulsar.ConsumerOptions{Topic: topic, SubscriptionName: name, Type: kind})))
		}
	}
	producer := must(client.CreateProducer(pulsar.ProducerOptions{Topic: topic}))
	window, sent := make(chan bool, windowSize), 0
	answered := func(_ pulsar.MessageID, message *pulsar.ProducerMessage, err error) {
		if err == nil {
			fmt.Println("confirmed", string(message.Payload))
		} else {
			fmt.Println("failed", string(message.Payload), err)
		}
		<-window
	}
	for !exists(stopFile) {
		for range burst {
			window <- true
			message := pulsar.ProducerMessage{Key: fmt.Sprint("k", sent%keys), Payload: fmt.Append(nil, sent)}
			producer.SendAsync(context.Background(), &message, answered)
			sent++
		}
		time.Sleep(100 * time.Millisecond)
	}
	fmt.Println("sent", sent)
	select {}
}
