// Publishes with every codec and way of batching, and reads it back. formats_suite.py describes the output.
import java.util.concurrent.TimeUnit;
import org.apache.pulsar.client.api.*;

public class Formats {
    public static void main(String[] arguments) throws Exception {
        try (PulsarClient client = PulsarClient.builder().serviceUrl(arguments[0]).build()) {
            for (CompressionType codec : CompressionType.values()) {
                for (int batching = 0; batching < 3; batching++) {
                    var producer = client.newProducer().topic("formats").compressionType(codec)
                        .enableBatching(batching > 0).batchingMaxPublishDelay(1, TimeUnit.MINUTES)
                        .batcherBuilder(batching == 2 ? BatcherBuilder.KEY_BASED : BatcherBuilder.DEFAULT).create();
                    for (char key : arguments[1].toCharArray()) {
                        byte[] value = key == 'e' ? new byte[0] : new byte[5000];
                        var message = producer.newMessage().key("" + key).value(value);
                        (key == 'e' ? message : message.property("p", "" + key)).sendAsync();
                    }
                    producer.flush();
                    producer.close();
                }
            }
            var reader = client.newReader().topic("formats").startMessageId(MessageId.earliest).create();
            while (reader.hasMessageAvailable()) {
                var one = reader.readNext();
                System.out.println("read " + one.getKey() + one.size() + one.getProperties().getOrDefault("p", ""));
            }
            var table = client.newProducer().topic("table").enableBatching(false).create();
            try {
                table.send(new byte[1]);
            } catch (PulsarClientException.NotAllowedException error) {
                System.out.println("refused " + error.getMessage());
            }
            table.newMessage().keyBytes(new byte[] {-1, 0}).value(null).send();
            var last = client.newReader().topic("table").startMessageId(MessageId.earliest).create().readNext();
            System.out.println("deleted " + last.getKeyBytes()[0] + " " + last.getValue());
        }
        try {
            PulsarClient.builder().serviceUrl(arguments[0]).enableTransaction(true).build();
        } catch (PulsarClientException error) {
            System.out.println("refused " + error.getMessage());
        }
        System.exit(0);
    }
}
