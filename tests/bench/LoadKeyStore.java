// SPDX-License-Identifier: Apache-2.0
// Loads a token as Java's key store, for tests/bench/run.
//
// Usage: java LoadKeyStore CONFIG PIN

import java.security.KeyStore;
import java.security.Security;

public class LoadKeyStore {
    public static void main(String[] args) throws Exception {
        var provider = Security.getProvider("SunPKCS11").configure(args[0]);
        var keys = KeyStore.getInstance("PKCS11", provider);

        keys.load(null, args[1].toCharArray());
        if (keys.getKey("listed-0", null) == null)
            throw new IllegalStateException("the key store lacks the key listed-0");
    }
}
