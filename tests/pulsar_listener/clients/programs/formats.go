// Publishes with every codec and way of batching, and reads it back. formats_suite.py describes the output.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/apache/pulsar-client-go/pulsar"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	client, background := must(pulsar.NewClient(pulsar.ClientOptions{URL: os.Args[1]})), context.Background()
	for codec := pulsar.NoCompression; codec <= pulsar.SNAPPY; codec++ {
		for batching := 0; batching < 3; batching++ {
			options := pulsar.ProducerOptions{
				Topic: "formats", CompressionType: codec, DisableBatching: batching == 0, BatchingMaxPublishDelay: time.Minute,
			}
			if batching == 2 {
				options.BatcherBuilderType = pulsar.KeyBasedBatchBuilder
			}
			producer := must(client.CreateProducer(options))
			for _, key := range os.Args[2] {
				message := &pulsar.ProducerMessage{Key: string(key), Payload: []byte{}}
				if key != 'e' {
					message.Payload, message.Properties = make([]byte, 5000), map[string]string{"p": string(key)}
				}
				producer.SendAsync(background, message, func(id pulsar.MessageID, _ *pulsar.ProducerMessage, err error) {
					must(id, err)
				})
			}
			must(0, producer.Flush())
			producer.Close()
		}
	}
	reader := must(client.CreateReader(pulsar.ReaderOptions{Topic: "formats", StartMessageID: pulsar.EarliestMessageID()}))
	for reader.HasNext() {
		one := must(reader.Next(background))
		fmt.Printf("read %s%d%s\n", one.Key(), len(one.Payload()), one.Properties()["p"])
	}
}
