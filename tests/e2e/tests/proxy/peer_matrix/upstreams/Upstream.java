import java.io.*;
import java.security.*;
import java.util.*;
import java.util.function.UnaryOperator;

/** The application of Tomcat and Jetty, whose servlet APIs are in different packages. */
class Upstream {
    static final int PORT = Integer.parseInt(System.getenv("PORT"));

    static int status(String path) {
        return path.equals("/refuse") ? 413 : 200;
    }

    static void handle(
        String method, String path, UnaryOperator<String> query, InputStream in, OutputStream out
    ) throws IOException {
        if (status(path) == 413) {
            out.write("refused".getBytes());
            return;
        }
        try {
            Thread.sleep(number(query.apply("delay")));
            if (method.equals("POST")) {
                var digest = MessageDigest.getInstance("SHA-256");
                var sink = new DigestOutputStream(OutputStream.nullOutputStream(), digest);
                copy(in, sink, number(query.apply("rate")), query.apply("gate"));
                out.write(HexFormat.of().formatHex(digest.digest()).getBytes());
            } else {
                try (var file = new FileInputStream(new File(path).getName())) {
                    copy(file, out, 0, query.apply("gate"));
                }
            }
        } catch (InterruptedException | NoSuchAlgorithmException error) {
            throw new IOException(error);
        }
    }

    static void copy(InputStream from, OutputStream to, long rate, String gate)
        throws IOException, InterruptedException {
        var buffer = new byte[65536];
        for (int length, total = 0; (length = from.readNBytes(buffer, 0, buffer.length)) > 0; ) {
            to.write(buffer, 0, length);
            total += length;
            if (rate > 0) Thread.sleep(1000 * length / rate);
            if (gate != null && total == 256 * 1024) {
                new File(gate).createNewFile();
                while (new File(gate).exists()) Thread.sleep(50);
            }
        }
    }

    static long number(String text) {
        return text == null ? 0 : Long.parseLong(text);
    }
}
