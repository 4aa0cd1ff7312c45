import java.net.URI;
import java.net.http.*;
import java.net.http.HttpRequest.BodyPublishers;
import java.nio.file.Files;

class JdkClient extends Client {
    public static void main(String[] arguments) throws Exception {
        var version = HTTP2 ? HttpClient.Version.HTTP_2 : HttpClient.Version.HTTP_1_1;
        var client = HttpClient.newBuilder().sslContext(tls()).version(version).build();
        serve((action, url, file, rate) -> {
            var request = HttpRequest.newBuilder(URI.create(url));
            if (!action.equals("get")) {
                var body = BodyPublishers.ofByteArray(Files.readAllBytes(file.toPath()));
                request.POST(action.equals("chunked") ? BodyPublishers.fromPublisher(body) : body);
                request.expectContinue(action.equals("expect"));
            }
            var response = client.send(request.build(), HttpResponse.BodyHandlers.ofInputStream());
            var digest = digest(response.body(), rate);
            return new Reply(response.version(), response.statusCode(), digest);
        });
    }
}
