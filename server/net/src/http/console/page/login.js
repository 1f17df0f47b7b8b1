// The form for user and password.

import { callCluster, setUser } from './api.js';
import { fill, form, h, notice, textInput } from './dom.js';

/** Resolves once a user has logged in. */
export function showLogin(root) {
  const user = textInput('user', '', { required: true, autocomplete: 'username' });
  const password = textInput('password', '', { type: 'password', autocomplete: 'current-password' });
  const failure = h('div', { role: 'alert' });
  const warning = !isSecureContext && notice('warning', 'Without TLS, others on the network can read the password.');
  return new Promise((resolve) => {
    async function submit() {
      try {
        const { token } = await callCluster('v3/auth/authenticate', { name: user.value, password: password.value });
        setUser(user.value, token);
        resolve();
      } catch (error) {
        fill(failure, notice('bad', error.message));
      }
    }
    fill(
      root,
      form(
        'form.card.stack.login',
        submit,
        h('h1', {}, 'Log in'),
        warning,
        h('label', {}, 'User', user),
        h('label', {}, 'Password', password),
        failure,
        h('button.primary', {}, 'Log in'),
      ),
    );
    user.focus();
  });
}
